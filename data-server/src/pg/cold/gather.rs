//! One read of a stripe.
//!
//! It asks the holders that have the bytes. If one fails or is late, it takes the same window of any `k`. If the result fails
//! its checksum, it reads whole fragments, whose recorded checksums tell which one is wrong. If fewer than `k` are
//! intact, it *salvages*: it takes the good blocks of all.

use super::codec::{self, Part};
use super::{Answer, Layout, Place, Presence, Slot, Stripe, encloses};
use crate::pg::group::Group;
use crate::pg::types::Tick;
use bytes::Bytes;
use protocol::cold::fragment::{Damage, Refusal, Reply, Request};
use protocol::cold::referral::Referral;
use protocol::crc32c::crc32c;
use std::ops::Range;
use std::sync::Arc;

/// A holder is late after this part of `Settings::retry_ms`, and is then avoided for so many times that setting.
const LATE_DIVISOR: u64 = 4;
const AVOIDED_FACTOR: u64 = 5;

#[derive(Clone, Debug)]
pub(in crate::pg) enum Goal {
    /// One buffer with the span of these units.
    Units(Range<usize>),
    /// One buffer for each of these fragments.
    Fragments(Vec<usize>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pg) enum Failure {
    /// Enough holders may answer later.
    Unavailable,
    Lost,
}

#[derive(Debug)]
enum Source {
    Idle,
    Asked { bytes: Range<u32>, answer: Slot<Answer>, late_at: Option<Tick> },
    Read(Part),
    Failed(Failure),
}

impl Source {
    fn has(&self, wanted: &Range<u32>) -> bool {
        matches!(self, Self::Read((bytes, _)) if encloses(bytes, wanted))
    }

    /// Whether it has the bytes, or was asked for them and is not late.
    fn promises(&self, wanted: &Range<u32>) -> bool {
        self.has(wanted)
            || matches!(self, Self::Asked { bytes, late_at: Some(_), .. } if encloses(bytes, wanted))
    }
}

/// A referral for these units, if nothing is known that a client could not read around.
pub(in crate::pg) fn refer(g: &Group, now: Tick, stripe: &Stripe, units: &Range<usize>) -> Option<Referral> {
    let layout = g.cold.layout(g.copy.pg.pool)?;
    codec::refer(stripe, units, |fragment| {
        matches!(layout.state(fragment), Presence::Up) && !g.cold.avoids(fragment.place.server, now)
    })
}

#[derive(Debug)]
pub(in crate::pg) struct Gather {
    pub(in crate::pg) stripe: Arc<Stripe>,
    pub(in crate::pg) goal: Goal,
    /// A fragment was missing or wrong that the record takes for intact.
    pub(in crate::pg) has_found_damage: bool,
    needs: Vec<Option<Range<u32>>>,
    reads_whole: bool,
    /// A holder has refused for damage, which may be only some of the bytes.
    may_salvage: bool,
    /// While it salvages: what each source's part lacks.
    salvaged: Option<Vec<Damage>>,
    /// What it means if whole fragments do not decode.
    failure: Failure,
    sources: Vec<Source>,
    decoding: Option<Slot<Option<Vec<Bytes>>>>,
}

impl Gather {
    pub(in crate::pg) fn new(stripe: Stripe, goal: Goal) -> Self {
        let needs: Vec<_> = match &goal {
            Goal::Units(units) => codec::needs(&stripe, units),
            Goal::Fragments(wanted) => (0..stripe.code.width())
                .map(|index| wanted.contains(&index).then_some(0..stripe.fragment_bytes))
                .collect(),
        };
        let (sources, reads_whole) =
            (needs.iter().map(|_| Source::Idle).collect(), matches!(goal, Goal::Fragments(_)));
        Self {
            stripe: Arc::new(stripe),
            goal,
            has_found_damage: false,
            needs,
            reads_whole,
            may_salvage: false,
            salvaged: None,
            // Right fragments fail only through a fault of this server.
            failure: Failure::Unavailable,
            sources,
            decoding: None,
        }
    }

    /// Goes on as far as the answers allow. `None` until it has ended.
    pub(in crate::pg) fn poll(&mut self, g: &Group, now: Tick) -> Option<Result<Vec<Bytes>, Failure>> {
        if let Some(decoding) = &self.decoding {
            match decoding.take()? {
                Some(buffers) => return Some(Ok(buffers)),
                None if self.reads_whole => return Some(Err(self.failure)),
                None => self.start_over_whole(),
            }
        }
        let Some(layout) = g.cold.layout(g.copy.pg.pool) else { return Some(Err(Failure::Unavailable)) };
        (0..self.sources.len()).for_each(|index| self.update(g, &layout, now, index));
        let window = codec::window(&self.stripe, &self.needs);
        if self.salvaged.is_some() {
            self.salvage(g, now, &window);
            return None;
        }
        if self.suffices(&window, Source::has) {
            self.decode(g, window);
            return None;
        }
        if !self.suffices(&window, Source::promises) {
            self.ask_more(g, now, &window);
        }
        if self.suffices(&window, |source, _| !matches!(source, Source::Failed(_))) {
            assert!(
                self.sources.iter().any(|source| matches!(source, Source::Asked { .. })),
                "an answer is awaited"
            );
            return None;
        }
        if self.may_salvage {
            self.salvaged = Some(vec![Damage::new(); self.sources.len()]);
            self.sources.fill_with(|| Source::Idle);
            return self.poll(g, now);
        }
        if self.suffices(&window, |source, _| !matches!(source, Source::Failed(Failure::Lost))) {
            // An outstanding answer may still show that waiting is in vain.
            let is_open =
                self.sources.iter().any(|source| matches!(source, Source::Asked { late_at: Some(_), .. }));
            return (!is_open).then_some(Err(Failure::Unavailable));
        }
        Some(Err(Failure::Lost))
    }

    /// Whether all needed fragments pass a test, or `k` pass it with the window.
    fn suffices(&self, window: &Range<u32>, test: impl Fn(&Source, &Range<u32>) -> bool) -> bool {
        self.sources
            .iter()
            .zip(&self.needs)
            .all(|(source, need)| need.as_ref().is_none_or(|need| test(source, need)))
            || self.sources.iter().filter(|source| test(source, window)).count() >= self.stripe.k()
    }

    fn salvage(&mut self, g: &Group, now: Tick, window: &Range<u32>) {
        for index in 0..self.sources.len() {
            if matches!(self.sources[index], Source::Idle) {
                self.ask(g, now, index, window.clone());
            }
        }
        if !self.sources.iter().any(|source| matches!(source, Source::Asked { .. })) {
            let may_return =
                self.sources.iter().any(|source| matches!(source, Source::Failed(Failure::Unavailable)));
            self.failure = if may_return { Failure::Unavailable } else { Failure::Lost };
            self.decode(g, window.clone());
        }
    }

    fn start_over_whole(&mut self) {
        self.salvaged.iter_mut().flatten().for_each(Damage::clear);
        (self.reads_whole, self.decoding) = (true, None);
        self.needs.iter_mut().flatten().for_each(|need| *need = 0..self.stripe.fragment_bytes);
        self.sources.fill_with(|| Source::Idle);
    }

    fn update(&mut self, g: &Group, layout: &Layout, now: Tick, index: usize) {
        let (fragment, source) = (&self.stripe.fragments[index], &mut self.sources[index]);
        let avoid =
            || g.cold.avoid(fragment.place.server, Tick(now.0 + AVOIDED_FACTOR * g.settings.retry_ms));
        let is_ruined = fragment.damage.iter().any(|range| encloses(range, &(0..self.stripe.fragment_bytes)));
        *source = match (&mut *source, layout.presence(&fragment.place)) {
            (Source::Read(_) | Source::Failed(_), _) | (Source::Idle, Presence::Up) => return,
            (_, Presence::Down | Presence::Out) if !is_ruined => Source::Failed(Failure::Unavailable),
            (_, Presence::Down | Presence::Out | Presence::Gone) => Source::Failed(Failure::Lost),
            (Source::Asked { bytes, answer, late_at }, Presence::Up) => match answer.take() {
                None => return late_at.take_if(|at| *at <= now).into_iter().for_each(|_| avoid()),
                Some((Ok(Reply::Data(crc)), data)) if !self.reads_whole || crc == fragment.crc => {
                    match data.len() == bytes.len() && (!self.reads_whole || crc32c(&data) == crc) {
                        true => Source::Read((bytes.clone(), data)),
                        false => Source::Failed(Failure::Unavailable),
                    }
                }
                Some((Ok(Reply::Salvaged(crc, damage)), data))
                    if let Some(all) = &mut self.salvaged
                        && data.len() == bytes.len()
                        && crc32c(&data) == crc =>
                {
                    let is_known = |range| fragment.damage.iter().any(|known| encloses(known, range));
                    self.has_found_damage |= !damage.iter().all(is_known);
                    all[index] = damage;
                    Source::Read((bytes.clone(), data))
                }
                Some((response @ (Ok(Reply::Data(_)) | Err(Refusal::Damaged)), _)) => {
                    self.has_found_damage |= !fragment.is_damaged();
                    self.may_salvage |= response.is_err() && !is_ruined;
                    Source::Failed(Failure::Lost)
                }
                Some(_) => {
                    avoid();
                    Source::Failed(Failure::Unavailable)
                }
            },
        };
    }

    fn ask_more(&mut self, g: &Group, now: Tick, window: &Range<u32>) {
        let (stripe, sources) = (&self.stripe, &self.sources);
        let server = |index: usize| stripe.fragments[index].place.server;
        let is_doubtful =
            |index: usize| stripe.fragments[index].is_damaged() || g.cold.avoids(server(index), now);
        let mut asked = Vec::from_iter(
            self.needs.iter().enumerate().filter_map(|(index, need)| Some((index, need.clone()?))),
        );
        if stripe.k() == 1
            || asked.iter().any(|(index, _)| is_doubtful(*index) || !matches!(sources[*index], Source::Idle))
        {
            let is_free = |index: &usize| {
                !sources[*index].promises(window)
                    && !matches!(sources[*index], Source::Failed(_) | Source::Asked { late_at: None, .. })
            };
            let mut free = Vec::from_iter((0..sources.len()).filter(is_free));
            free.sort_by_key(|index| {
                (is_doubtful(*index), stripe.k() > 1 && *index >= stripe.k(), server(*index) != g.me.server)
            });
            free.truncate(stripe.k() - sources.iter().filter(|source| source.promises(window)).count());
            asked = free.into_iter().map(|index| (index, window.clone())).collect();
        }
        asked.into_iter().for_each(|(index, bytes)| self.ask(g, now, index, bytes));
    }

    fn ask(&mut self, g: &Group, now: Tick, index: usize, bytes: Range<u32>) {
        let (pool, Place { id, server, .. }) = (g.copy.pg.pool, self.stripe.fragments[index].place);
        let request = match self.salvaged {
            Some(_) => Request::Salvage { pool, id, bytes: bytes.clone() },
            None => Request::Read { pool, id, bytes: bytes.clone() },
        };
        let late_at = Some(Tick(now.0 + g.settings.retry_ms / LATE_DIVISOR));
        self.sources[index] =
            Source::Asked { bytes, answer: g.cold.call(server, request, Bytes::new()), late_at };
    }

    fn decode(&mut self, g: &Group, window: Range<u32>) {
        let take = |source: &mut Source| {
            if let Source::Read(part) = std::mem::replace(source, Source::Idle) { Some(part) } else { None }
        };
        let (stripe, goal, salvaged) = (self.stripe.clone(), self.goal.clone(), self.salvaged.clone());
        let mut parts = Vec::from_iter(self.sources.iter_mut().map(take));
        self.decoding = Some(g.cold.compute(move || {
            if let Some(damage) = salvaged {
                parts = codec::salvage(&stripe, &parts, &damage, &window);
            }
            match goal {
                Goal::Units(units) => codec::decode(&stripe, &parts, &units).map(|bytes| vec![bytes]),
                Goal::Fragments(wanted) => codec::rebuild(&stripe, &parts, &wanted),
            }
        }));
    }
}
