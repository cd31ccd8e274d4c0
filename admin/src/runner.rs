//! The one loop that serves planners. It alone observes, acts, sleeps, and writes the journal.

use crate::command::{Command, Mode};
use crate::env::files::PUBLIC_DIR;
use crate::env::{Env, Lock};
use crate::error::{Error, ErrorKind, Result};
use crate::event::Event;
use crate::journal::{self, Entry};
use crate::plan::{Facts, Next, Plan, Procedure, Span, Task};
use std::collections::BTreeMap;
use std::time::Duration;

/// More actions without a pause mean that a planner undoes its own work.
const ACTIONS_MAX: u32 = 100_000;

/// How a stage has ended.
enum End<T> {
    Done(T),
    /// The next stage, and what is forgotten before it.
    Enter(Box<dyn Procedure>, Span),
}

pub(crate) struct Runner<'a> {
    env: &'a Env,
    facts: Facts,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(env: &'a Env) -> Self {
        Self { env, facts: Facts::default() }
    }

    /// Checks a command, records it in the journal, and takes it through its stages.
    pub(crate) async fn run(mut self, command: &Command, mode: Mode) -> Result {
        let checked = self.drive(&|facts| command.begin(facts, mode)).await;
        let mut procedure = checked.map_err(|error| error.classify(ErrorKind::Refused))?;
        if mode == Mode::DryRun {
            self.env.operator.report(Event::Checked(procedure.describe()));
            return Ok(());
        }
        let _running = procedure.entry().map(|entry| self.lock(&entry)).transpose()?;
        let (mut recorded, mut ended): (Option<Entry>, _) = (None, Span::Stage);
        let result = loop {
            // The entry is durable before the first effect of its stage.
            if let Some(entry) = procedure.entry() {
                if recorded.as_ref() != Some(&entry) {
                    journal::write(self.env, &entry)?;
                }
                recorded = Some(entry);
            }
            // The locks of a stage end only now, so that nothing happens between its effects and its record.
            self.forget(ended);
            match self.stage(&|facts| procedure.next(facts)).await {
                Ok(End::Enter(next, span)) => (procedure, ended) = (next, span),
                Ok(End::Done(())) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let obsolete = recorded.filter(|entry| result.is_ok() || !entry.outlasts_failure);
        result.and(obsolete.map_or(Ok(()), |entry| journal::remove(self.env, &entry)))
    }

    fn lock(&self, entry: &Entry) -> Result<Lock> {
        if !self.env.host.exists(&self.env.dir) {
            self.env.host.create_dirs(&self.env.dir, PUBLIC_DIR)?;
        }
        self.env.take_lock(&entry.lock()).map_err(|error| {
            let mut others = journal::read(self.env).unwrap_or_default().into_iter();
            let other = others
                .find(|other| other.key == entry.key)
                .map_or(entry.command.clone(), |other| other.command);
            match error.kind() {
                ErrorKind::Busy => Error::new(
                    ErrorKind::Refused,
                    format_args!("'zabfs {other}' is running; wait for it, or stop it"),
                ),
                _ => error,
            }
        })
    }

    /// Serves a planner that has no stages and no journal entry.
    pub(crate) async fn drive<T>(&mut self, planner: &dyn Fn(&Facts) -> Plan<T>) -> Result<T> {
        let end = self.stage(planner).await;
        self.forget(Span::Stage);
        match end? {
            End::Done(value) => Ok(value),
            End::Enter(..) => unreachable!("only procedures have stages"),
        }
    }

    async fn stage<T>(&mut self, planner: &dyn Fn(&Facts) -> Plan<T>) -> Result<End<T>> {
        let (began, mut actions) = (self.env.clock.uptime(), 0);
        let mut timers: BTreeMap<String, Duration> = BTreeMap::new();
        loop {
            let now = self.env.clock.uptime();
            self.facts.elapsed = now - began;
            self.facts.timers = timers.iter().map(|(timer, since)| (timer.clone(), now - *since)).collect();
            let next = match planner(&self.facts) {
                Ok(value) => return Ok(End::Done(value)),
                Err(next) => next,
            };
            let timers_read = self.facts.timers_read.take();
            let mut end_other_waits = || timers.retain(|timer, _| timers_read.contains(timer));
            match next {
                Next::Observe(task) => _ = self.perform(task).await,
                Next::Act(task) => {
                    actions += 1;
                    assert!(actions < ACTIONS_MAX, "a planner does not come to an end");
                    self.forget(Span::Step);
                    // An action that fails, or is repeated after every pause, is a part of the wait.
                    let is_repeated = task.on_success == Span::Pause;
                    if self.perform(task).await && !is_repeated {
                        end_other_waits();
                    }
                }
                Next::Report(event) => {
                    self.facts.reported.push(event.clone());
                    self.env.operator.report(event);
                }
                Next::Wait(wait) => {
                    end_other_waits();
                    timers.entry(wait.timer).or_insert(now);
                    wait.event.into_iter().for_each(|event| self.env.operator.report(event));
                    self.env.clock.sleep(wait.interval).await;
                    self.forget(Span::Pause);
                    actions = 0;
                }
                Next::Enter(procedure) => return Ok(End::Enter(procedure, Span::Stage)),
                Next::Record(procedure) => return Ok(End::Enter(procedure, Span::Pause)),
                Next::Fail(error) => return Err(error),
            }
        }
    }

    /// Returns whether the task has succeeded.
    async fn perform(&mut self, task: Task) -> bool {
        let result = (task.work)(self.env).await;
        let is_ok = result.is_ok();
        let span = if is_ok { task.on_success } else { task.on_failure };
        if span != Span::Never {
            self.facts.known.insert(task.key, (span, result));
        }
        is_ok
    }

    fn forget(&mut self, ended: Span) {
        self.facts.known.retain(|_, (span, _)| *span > ended);
    }
}

impl Env {
    /// Serves one planner, which begins without any facts.
    pub(crate) async fn drive<T>(&self, planner: impl Fn(&Facts) -> Plan<T>) -> Result<T> {
        Runner::new(self).drive(&planner).await
    }
}
