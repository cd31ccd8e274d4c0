//! Where a pool's fragments belong, and how well its stripes are.

use super::record::{Fragment, Place, Record, Stripe};
use super::{codec, total};
use crush::CrushMap;
use protocol::cold::fragment::FragmentId;
use protocol::cold::{Code, Disks, Domain, Fullness, Orders, Policy, Tally};
use protocol::map::ClusterMap;
use protocol::replication::GroupObject;
use protocol::space::Form;
use protocol::{DataServerId, PoolId, SessionId, StoreUuid};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pg) struct Server {
    pub(in crate::pg) store: StoreUuid,
    /// `None` while it is down. Every start has a new one, while an older copy of a store can repeat an incarnation.
    pub(in crate::pg) session: Option<SessionId>,
    is_in: bool,
    pub(in crate::pg) fullness: Fullness,
}

/// The state of a fragment's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pg) enum Presence {
    Up,
    /// It is down and in, so its fragments stay.
    Down,
    /// It is down and out, so its fragments are rebuilt. It may still return.
    Out,
    /// It is removed, declared lost, or has another store.
    Gone,
}

/// What the map and the leader's orders say about one pool.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(in crate::pg) policy: Option<Policy>,
    pub(in crate::pg) size: u32,
    pub(in crate::pg) servers: BTreeMap<DataServerId, Server>,
    pub(in crate::pg) disks: Disks,
    /// The disks on which conversion frees more than it stores.
    pub(in crate::pg) gaining: BTreeSet<DataServerId>,
}

impl Layout {
    /// `None` if the map has no such pool.
    pub(crate) fn new(map: &ClusterMap, crush: &CrushMap, orders: &Orders, id: PoolId) -> Option<Self> {
        let (pool, policy, mut servers) =
            (map.pools.get(&id)?, orders.pools.get(&id).cloned().flatten(), BTreeMap::new());
        for (id, info) in map.data_servers.iter().filter(|(id, info)| info.up || !orders.lost.contains(id)) {
            let (session, fullness) =
                (info.up.then_some(info.session), orders.fullness.get(id).copied().unwrap_or_default());
            servers.insert(*id, Server { store: info.store, session, is_in: info.reweight > 0, fullness });
        }
        let class = policy.as_ref().and_then(|policy| policy.class.as_deref());
        let is_in = |id| servers.get(&id).is_some_and(|server: &Server| server.is_in);
        let disks = Disks::new(crush, pool.rule, class, is_in);
        let gaining = Form::new(crush, pool, policy.as_ref(), is_in).gaining();
        Some(Self { policy, size: pool.size, servers, disks, gaining })
    }

    /// The code of new stripes, and their policy.
    pub(in crate::pg) fn wanted(&self) -> Option<(Code, &Policy)> {
        self.policy.as_ref().and_then(|policy| Some((policy.code(self.size)?, policy)))
    }

    pub(in crate::pg) fn presence(&self, place: &Place) -> Presence {
        match self.servers.get(&place.server).filter(|server| server.store == place.store) {
            Some(Server { session: Some(_), .. }) => Presence::Up,
            Some(Server { is_in: true, .. }) => Presence::Down,
            Some(_) => Presence::Out,
            None => Presence::Gone,
        }
    }

    /// For repairs, a damaged fragment counts as gone.
    pub(in crate::pg) fn state(&self, fragment: &Fragment) -> Presence {
        if fragment.is_damaged() { Presence::Gone } else { self.presence(&fragment.place) }
    }

    /// The place of a fragment on the present store of a server that is up.
    pub(in crate::pg) fn place(&self, server: DataServerId, id: FragmentId) -> Option<Place> {
        let store = self.servers.get(&server).filter(|server| server.session.is_some())?.store;
        Some(Place { id, server, store })
    }

    pub(in crate::pg) fn fullness(&self, server: DataServerId) -> Fullness {
        self.servers.get(&server).map(|server| server.fullness).unwrap_or_default()
    }

    /// Whether a stripe lacks a fragment. Any other fragment of the chunk may then be a copy of that one.
    pub(in crate::pg) fn is_short(&self, record: &Record) -> bool {
        record.fragments().any(|fragment| self.state(fragment) != Presence::Up)
    }

    /// Exchanges a loose fragment for a lacking one of the same length and checksum, which it returns.
    pub(in crate::pg) fn adopt(
        &self,
        record: &mut Record,
        place: Place,
        (length, crc): (u32, u32),
    ) -> Option<Fragment> {
        // A second copy on one disk protects nothing.
        let is_twin = |one: &Fragment| {
            (one.crc, one.place.server) == (crc, place.server) && self.state(one) == Presence::Up
        };
        let stripes = record.stripes.values_mut();
        let lacking = stripes
            .filter(|stripe| stripe.fragment_bytes == length && !stripe.fragments.iter().any(is_twin))
            .flat_map(|stripe| &mut stripe.fragments)
            .filter(|one| one.crc == crc && self.state(one) != Presence::Up)
            .min_by_key(|one| self.state(one) == Presence::Down)?;
        *record.loose.iter_mut().find(|loose| **loose == place)? = lacking.place;
        Some(std::mem::replace(lacking, Fragment { place, crc, damage: Vec::new() }))
    }

    pub(in crate::pg) fn accepts(&self, place: &Place) -> bool {
        self.presence(place) == Presence::Up && self.disks.is_eligible(place.server)
    }

    /// How many more fragments the stripe can lose; `None` if it is unreadable.
    pub(in crate::pg) fn spare(&self, stripe: &Stripe) -> Option<u8> {
        (stripe.intact(&(0..stripe.fragment_bytes), |place| self.presence(place) == Presence::Up) as u8)
            .checked_sub(stripe.code.k)
    }

    /// Whether rebuilding this fragment gives the stripe its only spare one. That may pass the backfill limit.
    pub(in crate::pg) fn is_critical(&self, stripe: &Stripe, index: usize) -> bool {
        self.spare(stripe) == Some(0) && self.state(&stripe.fragments[index]) != Presence::Up
    }

    pub(in crate::pg) fn is_lost(&self, stripe: &Stripe) -> bool {
        stripe.intact(&(0..stripe.fragment_bytes), |place| self.presence(place) != Presence::Gone)
            < stripe.k()
    }

    /// Whether it is only compressed, and has fewer copies than the pool's size has become.
    pub(in crate::pg) fn lacks_copies(&self, stripe: &Stripe) -> bool {
        stripe.k() == 1 && stripe.code.width() < self.size as usize
    }

    /// Whether `k` fragments are up and intact where this unit is.
    pub(in crate::pg) fn can_decode(&self, stripe: &Stripe, unit: usize) -> bool {
        let window = codec::window(stripe, &codec::needs(stripe, &(unit..unit + 1)));
        stripe.intact(&window, |place| self.presence(place) == Presence::Up) >= stripe.k()
    }

    fn spare_domains(&self, stripe: &Stripe, spare: u8) -> u8 {
        let mut counts = BTreeMap::<Domain, u8>::new();
        for fragment in stripe.fragments.iter().filter(|one| self.presence(&one.place) == Presence::Up) {
            *counts.entry(self.disks.domain(fragment.place.server)).or_default() += 1;
        }
        let mut counts: Vec<u8> = counts.into_values().collect();
        counts.sort_unstable();
        counts
            .iter()
            .rev()
            .scan(spare, |left, count| left.checked_sub(*count).map(|rest| *left = rest))
            .count() as u8
    }

    fn per_domain(&self, stripe: &Stripe) -> u8 {
        self.wanted()
            .filter(|(code, _)| *code == stripe.code)
            .map_or(stripe.per_domain, |(_, policy)| policy.per_domain)
    }

    /// Those that are up and at most so full, the emptiest class first.
    fn takers(&self, ranked: &[DataServerId], most: impl Fn(DataServerId) -> Fullness) -> Vec<DataServerId> {
        let takes =
            |id: &DataServerId| self.servers[id].session.is_some() && self.servers[id].fullness <= most(*id);
        let mut takers: Vec<_> = ranked.iter().copied().filter(takes).collect();
        takers.sort_by_key(|id| self.servers[id].fullness);
        takers
    }

    /// Without a policy that names a class, a fragment may stay on a disk of any class.
    fn may_keep(&self, server: DataServerId) -> bool {
        self.disks.is_eligible(server) || (self.wanted().is_none() && self.servers[&server].is_in)
    }
}

/// A layout as one group applies it.
#[derive(Clone, Debug)]
pub(in crate::pg) struct Placer {
    pub(in crate::pg) layout: Rc<Layout>,
    /// The servers that rank first: for compression alone, the group's members. `None` until the group has settled on some.
    pub(in crate::pg) preferred: Option<Vec<DataServerId>>,
    /// The servers that have refused a fragment of the running job, or have not answered.
    pub(in crate::pg) avoided: Vec<DataServerId>,
}

impl PartialEq for Placer {
    fn eq(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.layout, &other.layout) && self.preferred == other.preferred
    }
}

/// The servers of a stripe's fragments while moves are planned; `None` where a holder is out or gone.
type Seats = Vec<Option<DataServerId>>;

fn others(seats: &Seats, index: usize) -> impl Iterator<Item = DataServerId> + Clone {
    seats.iter().enumerate().filter_map(move |(other, server)| server.filter(|_| other != index))
}

impl Placer {
    fn ranked(&self, chunk: GroupObject, segment: u32) -> Vec<DataServerId> {
        let hash =
            crush::hash::hash4(chunk.inode.0 as u32, (chunk.inode.0 >> 32) as u32, chunk.chunk, segment);
        let mut ranked = self.layout.disks.ranked(hash);
        ranked.retain(|server| !self.avoided.contains(server));
        ranked.sort_by_key(|server| !self.preferred.iter().flatten().any(|first| first == server));
        ranked
    }

    /// The holders of a new stripe. `most` is how full each may be.
    pub(in crate::pg) fn place(
        &self,
        chunk: GroupObject,
        segment: u32,
        most: impl Fn(DataServerId) -> Fullness,
    ) -> Option<Vec<DataServerId>> {
        let (code, policy) = self.layout.wanted()?;
        let takers = self.layout.takers(&self.ranked(chunk, segment), most);
        Some(self.layout.disks.choose(&takers, code, policy.per_domain))
            .filter(|chosen| chosen.len() == code.width())
    }

    fn seats(&self, stripe: &Stripe) -> Seats {
        let stays = |place: &Place| matches!(self.layout.presence(place), Presence::Up | Presence::Down);
        stripe.fragments.iter().map(|one| stays(&one.place).then_some(one.place.server)).collect()
    }

    fn is_well_placed(&self, stripe: &Stripe, seats: &Seats, index: usize) -> bool {
        let layout = &self.layout;
        seats[index].is_some_and(|own| {
            layout.may_keep(own) && layout.disks.fits(own, others(seats, index), layout.per_domain(stripe))
        })
    }

    /// The fragments that can be rebuilt or moved now, each with its new holder.
    pub(in crate::pg) fn moves(
        &self,
        chunk: GroupObject,
        segment: u32,
        stripe: &Stripe,
    ) -> Vec<(usize, DataServerId)> {
        let (layout, ranked, mut moves) = (&self.layout, self.ranked(chunk, segment), Vec::new());
        let (takers, limit, mut seats) = (
            layout.takers(&ranked, |_| Fullness::BackfillFull),
            layout.per_domain(stripe),
            self.seats(stripe),
        );
        let is_up = |index: usize| layout.state(&stripe.fragments[index]) == Presence::Up;
        let mut order =
            Vec::from_iter((0..seats.len()).filter(|index| is_up(*index) || layout.spare(stripe).is_some()));
        order.sort_by_key(|index| is_up(*index));
        for index in order {
            let must_go =
                stripe.fragments[index].is_damaged() || !seats[index].is_some_and(|own| layout.may_keep(own));
            if !must_go && self.is_well_placed(stripe, &seats, index) {
                continue;
            }
            let find = |limit, most| {
                let mut roomy = takers.iter().copied().filter(|server| layout.fullness(*server) <= most);
                roomy.find(|server| layout.disks.fits(*server, others(&seats, index), limit))
            };
            // Even a full disk can exchange a damaged fragment.
            let fragment = &stripe.fragments[index];
            let in_place = seats[index].filter(|own| {
                fragment.is_damaged() && layout.accepts(&fragment.place) && !self.avoided.contains(own)
            });
            // The stripe still survives the loss of a domain with `m` fragments.
            let widest = if must_go && stripe.k() > 1 { stripe.code.m } else { limit };
            let is_critical = moves.is_empty() && layout.is_critical(stripe, index);
            let found = (find(limit, Fullness::NearlyFull).or(in_place))
                .or_else(|| find(widest, Fullness::NearlyFull))
                .or_else(|| find(widest, Fullness::BackfillFull).filter(|_| is_critical));
            if let Some(server) = found {
                seats[index] = Some(server);
                moves.push((index, server));
            }
        }
        let is_settled = moves.is_empty()
            && layout.spare(stripe) == Some(stripe.code.m)
            && self.preferred.is_some()
            && self.avoided.is_empty();
        if is_settled && layout.wanted().is_some_and(|(code, _)| code == stripe.code) {
            let ideal = layout.disks.choose(&ranked, stripe.code, limit);
            for server in layout.takers(&ideal, |_| Fullness::Plenty) {
                let yields = |index: &usize| {
                    seats[*index].is_some_and(|own| !ideal.contains(&own))
                        && layout.disks.fits(server, others(&seats, *index), limit)
                };
                if let Some(index) = (0..seats.len()).find(yields) {
                    seats[index] = Some(server);
                    moves.push((index, server));
                }
            }
        }
        // Ranking by weight gives small disks more than their share, so a full one hands fragments on. Those that return stop
        // at the backfill limit, and start no new round.
        if is_settled && moves.is_empty() && stripe.k() > 1 {
            let roomy = layout.takers(&ranked, |_| Fullness::Plenty);
            let relief = |index: usize| {
                seats[index].filter(|own| layout.fullness(*own) == Fullness::Full)?;
                let fits = |server: &&DataServerId| layout.disks.fits(**server, others(&seats, index), limit);
                Some((index, *roomy.iter().find(fits)?))
            };
            moves.extend((0..seats.len()).find_map(relief));
        }
        moves
    }

    pub(in crate::pg) fn tally(&self, chunk: GroupObject, record: &Record) -> Tally {
        let (layout, mut tally) = (&self.layout, Tally::default());
        let named = record
            .stripes
            .values()
            .flat_map(|stripe| stripe.fragments.iter().map(|one| (&one.place, stripe.fragment_bytes)));
        // The size of a loose fragment is not recorded. It counts, since a rollback could make it needed again.
        for (place, bytes) in named.chain(record.loose.iter().map(|place| (place, 1))) {
            if layout.presence(place) != Presence::Gone {
                *tally.held.entry(place.server).or_default() += u64::from(bytes);
            }
        }
        for (segment, stripe) in &record.stripes {
            let (bytes, spare, seats) =
                (u64::from(total(&stripe.cover)), layout.spare(stripe), self.seats(stripe));
            tally.coded += bytes;
            tally.raw += stripe.raw_bytes();
            if let Some(spare) = spare {
                *tally.spare_disks.entry(spare).or_default() += 1;
                *tally.spare_domains.entry(layout.spare_domains(stripe, spare)).or_default() += 1;
            }
            let is_in_place = || {
                (0..seats.len()).all(|index| self.is_well_placed(stripe, &seats, index))
                    && self.moves(chunk, *segment, stripe).is_empty()
            };
            *match spare {
                None if layout.is_lost(stripe) => &mut tally.lost,
                None => &mut tally.unavailable,
                Some(spare) if spare < stripe.code.m || layout.lacks_copies(stripe) => &mut tally.degraded,
                Some(_) if is_in_place() => continue,
                Some(_) => &mut tally.misplaced,
            } += bytes;
            tally.unclean += u64::from(!layout.is_lost(stripe));
        }
        tally
    }
}
