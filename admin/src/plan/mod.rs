//! What procedures are written with. Pure.
//!
//! A *planner* is a function of [`Facts`]. It runs from its beginning until it lacks something, and returns that as [`Next`]: a
//! fact to observe, an action, or a pause. The runner supplies it, and calls the planner again. So `?` marks every place where
//! a planner may stop, and a procedure reads from top to bottom:
//!
//! ```text
//! let status = facts.cluster().leader()?;             observed again after every action
//! facts.cluster().order(Order::TakeOut(id))?;         done once in a run
//! if status.groups_on(id) > 0 { facts.wait(..)?; .. } pauses; returns when its time is over
//! ```
//!
//! Facts and actions are defined only in this module's files. Every action is safe to repeat.

pub(crate) mod action;
mod local;
mod remote;

pub(crate) use remote::Remote;

use crate::env::{Env, Pending};
use crate::error::{Error, Result};
use crate::event::Event;
use crate::journal::Entry;
use protocol::Timestamp;
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

/// A planner's result, or the step that has to come first.
pub(crate) type Plan<T = ()> = std::result::Result<T, Next>;

pub(crate) enum Next {
    Observe(Task),
    /// All facts are observed again afterwards.
    Act(Task),
    Report(Event),
    Wait(Wait),
    /// The procedure goes on in another stage, once its journal entry is durable. Its locks are released.
    Enter(Box<dyn Procedure>),
    /// The same, and it keeps its locks.
    Record(Box<dyn Procedure>),
    Fail(Error),
}

impl<E: Into<Error>> From<E> for Next {
    fn from(error: E) -> Self {
        Self::Fail(error.into())
    }
}

/// A command that has passed its checks, with how far it has come.
pub(crate) trait Procedure {
    /// What it is about to do, for `--dry-run`.
    fn describe(&self) -> String;

    /// Its record in the journal. `None` if it changes no file of the machine.
    fn entry(&self) -> Option<Entry> {
        None
    }

    /// Returns `Ok` when the procedure is complete.
    fn next(&self, facts: &Facts) -> Plan;
}

/// Goes on as `procedure`.
pub(crate) fn enter<T>(procedure: impl Procedure + 'static) -> Plan<T> {
    Err(Next::Enter(Box::new(procedure)))
}

/// Handling of the failures in a [`Plan`]. Its other steps pass through.
pub(crate) trait Catch<T> {
    /// Hands a failure to the planner.
    fn caught(self) -> Plan<Result<T>>;
    /// Says what was being done.
    fn during(self, context: impl Display) -> Plan<T>;
}

impl<T> Catch<T> for Plan<T> {
    fn caught(self) -> Plan<Result<T>> {
        match self {
            Ok(value) => Ok(Ok(value)),
            Err(Next::Fail(error)) => Ok(Err(error)),
            Err(step) => Err(step),
        }
    }

    fn during(self, context: impl Display) -> Plan<T> {
        Ok(self.caught()?.map_err(|error| error.prefixed(context))?)
    }
}

/// Until when the result of a task is remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Span {
    Never,
    /// The next action or pause.
    Step,
    /// The next pause.
    Pause,
    Stage,
    Run,
}

type Work = Box<dyn for<'a> FnOnce(&'a Env) -> Pending<'a, Box<dyn Any>>>;

/// An observation or an action, for the runner.
pub(crate) struct Task {
    pub(crate) key: String,
    pub(crate) on_success: Span,
    pub(crate) on_failure: Span,
    pub(crate) work: Work,
}

/// A change of the machine or the cluster that yields a `T`. Actions with equal keys count as the same.
#[must_use]
pub(crate) struct Action<T = ()> {
    key: String,
    work: Work,
    outcome: PhantomData<T>,
}

impl<T: 'static> Action<T> {
    fn new<A: Debug + 'static>(
        name: &str,
        arguments: A,
        work: impl AsyncFnOnce(&Env, A) -> Result<T> + 'static,
    ) -> Self {
        Self::keyed(format!("{name} {arguments:?}"), async move |env| work(env, arguments).await)
    }

    fn keyed(key: String, work: impl AsyncFnOnce(&Env) -> Result<T> + 'static) -> Self {
        let work: Work =
            Box::new(|env| Box::pin(async move { Ok(Box::new(work(env).await?) as Box<dyn Any>) }));
        Self { key, work, outcome: PhantomData }
    }
}

/// A pause, and its deadline.
#[derive(Clone, Debug)]
pub(crate) struct Wait {
    /// Names the timer, which runs for as long as the planner comes here.
    pub(crate) timer: String,
    limit: Duration,
    pub(crate) interval: Duration,
    pub(crate) event: Option<Event>,
}

impl Wait {
    /// A wait of at most `limit`. It begins anew whenever `timer` is another value.
    pub(crate) fn new(timer: impl Debug, limit: Duration) -> Self {
        Self { timer: format!("{timer:?}"), limit, interval: Duration::from_millis(200), event: None }
    }

    pub(crate) fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    pub(crate) fn showing(self, event: Event) -> Self {
        Self { event: Some(event), ..self }
    }
}

/// A pause without a deadline.
pub(crate) fn pause<T>(interval: Duration, event: Event) -> Plan<T> {
    Err(Next::Wait(Wait::new((), Duration::MAX).every(interval).showing(event)))
}

/// What has been observed and done so far. Only the runner adds to it.
#[derive(Default)]
pub(crate) struct Facts {
    pub(crate) known: BTreeMap<String, (Span, Result<Box<dyn Any>>)>,
    pub(crate) reported: Vec<Event>,
    /// For how long each timer has run.
    pub(crate) timers: BTreeMap<String, Duration>,
    /// The timers that the planner has come to.
    pub(crate) timers_read: RefCell<BTreeSet<String>>,
    /// The time since the stage began.
    pub(crate) elapsed: Duration,
}

impl Facts {
    fn recall<T: 'static>(&self, action: Action<T>, spans: (Span, Span), step: fn(Task) -> Next) -> Plan<&T> {
        match self.known.get(&action.key) {
            Some((_, Ok(value))) => Ok(value.downcast_ref().expect("a key has one type of result")),
            Some((_, Err(error))) => Err(error.clone().into()),
            None => Err(step(Task {
                key: action.key,
                on_success: spans.0,
                on_failure: spans.1,
                work: action.work,
            })),
        }
    }

    fn observe<A: Debug + 'static, T: 'static>(
        &self,
        name: &str,
        arguments: A,
        work: impl AsyncFnOnce(&Env, A) -> Result<T> + 'static,
    ) -> Plan<&T> {
        self.recall(Action::new(name, arguments, work), (Span::Step, Span::Step), Next::Observe)
    }

    /// For a fact that takes long to observe, and that no action of the stage changes.
    fn observe_once<T: 'static>(&self, fact: Action<T>, span: Span) -> Plan<&T> {
        self.recall(fact, (span, span), Next::Observe)
    }

    /// The outcome of an action, which is taken once in a run.
    pub(crate) fn once<T: 'static>(&self, action: Action<T>) -> Plan<&T> {
        self.recall(action, (Span::Run, Span::Run), Next::Act)
    }

    /// The outcome of an action, which is taken again after each pause.
    pub(crate) fn attempt<T: 'static>(&self, action: Action<T>) -> Plan<&T> {
        self.recall(action, (Span::Pause, Span::Pause), Next::Act)
    }

    /// Takes an action whose effect the planner will observe, so that it does not come here again.
    pub(crate) fn correct<T>(&self, action: Action) -> Plan<T> {
        self.recall(action, (Span::Never, Span::Step), Next::Act)?;
        unreachable!("the success of a correction is not remembered")
    }

    /// Reports an event once in a run.
    pub(crate) fn report(&self, event: Event) -> Plan {
        if self.reported.contains(&event) { Ok(()) } else { Err(Next::Report(event)) }
    }

    pub(crate) fn done(&self, text: impl Display) -> Plan {
        self.report(Event::Done(text.to_string()))
    }

    pub(crate) fn warn(&self, text: impl Display) -> Plan {
        self.report(Event::Warning(text.to_string()))
    }

    /// Pauses, unless the wait's time is over.
    pub(crate) fn wait(&self, wait: Wait) -> Plan {
        self.timers_read.borrow_mut().insert(wait.timer.clone());
        if self.timers.get(&wait.timer).copied().unwrap_or_default() >= wait.limit {
            Ok(())
        } else {
            Err(Next::Wait(wait))
        }
    }
}

pub(crate) fn timestamp(time: SystemTime) -> Timestamp {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs().cast_signed(), nanoseconds: since.subsec_nanos() }
}
