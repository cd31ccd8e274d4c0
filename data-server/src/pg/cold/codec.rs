//! Bytes to fragments, and back. These functions take milliseconds, so the driver runs them on other threads.
//!
//! The units are packed one after the other, and dealt to the data fragments in rows of one *cell* each. The cells of the last
//! row are narrower. So a large read takes an equal part of each fragment, and needs no more bytes when it has to decode.

use super::record::{Fragment, Place, Stripe, Unit};
use super::{Geometry, aligned, encloses, indices, overlap};
use bytes::Bytes;
use protocol::cold::fragment::Damage;
use protocol::cold::referral::Referral;
use protocol::cold::{Code, Policy};
use protocol::crc32c::crc32c;
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};
use std::collections::BTreeSet;
use std::ops::Range;

const ZSTD_LEVEL: i32 = 3;
/// Reed-Solomon works on columns of this width, so a part of a fragment decodes only if it is aligned to it.
const COLUMN_BYTES: u32 = 64;
/// So much of each fragment is coded at once, which bounds the coder's own memory.
const SLICE_BYTES: u32 = 256 << 10;

/// A range of a fragment, and its bytes.
pub(in crate::pg) type Part = (Range<u32>, Bytes);

/// A segment's data, and what is to become of it.
pub(in crate::pg) struct Source {
    pub(in crate::pg) start: u32,
    pub(in crate::pg) bytes: Bytes,
    /// The ranges of the chunk that are no holes.
    pub(in crate::pg) data: Vec<Range<u32>>,
    pub(in crate::pg) code: Code,
    pub(in crate::pg) policy: Policy,
    pub(in crate::pg) places: Vec<Place>,
    pub(in crate::pg) geometry: Geometry,
}

/// A stripe and its fragments. `None` unless they decode to the source, also through each parity fragment.
pub(in crate::pg) fn encode(source: Source) -> Option<(Stripe, Vec<Bytes>)> {
    let Source { code, geometry, .. } = source;
    assert!(
        source.places.len() == code.width() && !source.data.is_empty(),
        "a stripe has data, and all its places"
    );
    let (units, packed): (Vec<Unit>, Vec<Bytes>) = pack(&source)?.into_iter().unzip();
    let length: u32 = units.iter().map(|unit| unit.packed).sum();
    let mut stripe = Stripe {
        id: source.places[0].id,
        code,
        per_domain: source.policy.per_domain,
        is_compressed: source.policy.is_compressed,
        cell_bytes: geometry.unit,
        fragment_bytes: length.div_ceil(code.k.into()).next_multiple_of(geometry.block),
        units,
        fragments: Vec::new(),
        cover: source.data,
    };
    let mut fragments = deal(&stripe, packed);
    let whole = |fragments: &[Bytes]| {
        Vec::from_iter(fragments.iter().map(|one| Some((0..stripe.fragment_bytes, one.clone()))))
    };
    let parts = whole(&fragments);
    for first in (0..stripe.units.len()).step_by(8) {
        let units = first..stripe.units.len().min(first + 8);
        (unpack(&stripe, &parts, &units)? == source.bytes[indices(&stripe.span(&units), source.start)])
            .then_some(())?;
    }
    drop(source.bytes);
    fragments.extend(parity(code, &fragments)?);
    for first in (stripe.k()..code.width()).step_by(stripe.k()) {
        let (mut parts, used) = (whole(&fragments), first..code.width().min(first + stripe.k()));
        let is_left_out =
            |index: &usize| *index < used.len() || (*index >= stripe.k() && !used.contains(index));
        (0..code.width()).filter(is_left_out).for_each(|index| parts[index] = None);
        (restore(&stripe, &parts, &(0..stripe.fragment_bytes))? == fragments[..stripe.k()]).then_some(())?;
    }
    let describe =
        |(place, bytes): (Place, &Bytes)| Fragment { place, crc: crc32c(bytes), damage: Damage::new() };
    stripe.fragments = source.places.into_iter().zip(&fragments).map(describe).collect();
    Some((stripe, fragments))
}

fn pack(source: &Source) -> Option<Vec<(Unit, Bytes)>> {
    let (unit, mut units) = (source.geometry.unit, Vec::new());
    let mut compressor =
        source.policy.is_compressed.then(|| zstd::bulk::Compressor::new(ZSTD_LEVEL)).transpose().ok()?;
    for range in &source.data {
        for bytes in
            aligned(range, unit).step_by(unit as usize).filter_map(|at| overlap(range, &(at..at + unit)))
        {
            let raw = source.bytes.slice(indices(&bytes, source.start));
            let (crc, frame) =
                (crc32c(&raw), compressor.as_mut().map(|zstd| zstd.compress(&raw)).transpose().ok()?);
            let packed = frame
                .filter(|frame| frame.len() < raw.len())
                .map_or(raw, |frame| Bytes::copy_from_slice(&frame));
            units.push((Unit { bytes, packed: packed.len() as u32, crc }, packed));
        }
    }
    Some(units)
}

fn deal(stripe: &Stripe, packed: Vec<Bytes>) -> Vec<Bytes> {
    let (mut fragments, mut at) = (vec![vec![0; stripe.fragment_bytes as usize]; stripe.k()], 0);
    for mut unit in packed {
        for (index, bytes) in cells(stripe, at..at + unit.len() as u32) {
            at += bytes.end - bytes.start;
            fragments[index][indices(&bytes, 0)].copy_from_slice(&unit.split_to(bytes.len()));
        }
    }
    fragments.into_iter().map(Bytes::from).collect()
}

/// Where packed bytes are, in their order: a data fragment and a range of it.
fn cells(stripe: &Stripe, mut packed: Range<u32>) -> impl Iterator<Item = (usize, Range<u32>)> {
    let row_bytes = stripe.cell_bytes * u32::from(stripe.code.k);
    std::iter::from_fn(move || {
        let (top, within) =
            (packed.clone().next()? / row_bytes * stripe.cell_bytes, packed.start % row_bytes);
        let width = stripe.cell_bytes.min(stripe.fragment_bytes - top);
        let (start, length) = (top + within % width, (width - within % width).min(packed.end - packed.start));
        packed.start += length;
        Some(((within / width) as usize, start..start + length))
    })
}

fn packed_before(stripe: &Stripe, unit: usize) -> u32 {
    stripe.units[..unit].iter().map(|unit| unit.packed).sum()
}

/// The range of each fragment that has these units.
pub(super) fn needs(stripe: &Stripe, units: &Range<usize>) -> Vec<Option<Range<u32>>> {
    let mut needs: Vec<Option<Range<u32>>> = vec![None; stripe.code.width()];
    for (index, bytes) in cells(stripe, packed_before(stripe, units.start)..packed_before(stripe, units.end))
    {
        needs[index].get_or_insert(bytes.clone()).end = bytes.end;
    }
    needs
}

/// Where a client finds these units. `None` if one is compressed, or lies in a fragment that is not `usable`.
pub(super) fn refer(
    stripe: &Stripe,
    units: &Range<usize>,
    usable: impl Fn(&Fragment) -> bool,
) -> Option<Referral> {
    let (mut referral, mut sources) = (Referral::default(), vec![0; stripe.code.width()]);
    for (index, need) in needs(stripe, units).into_iter().enumerate() {
        let (Some(need), fragment) = (need, &stripe.fragments[index]) else { continue };
        (usable(fragment) && need.len() <= protocol::data::IO_MAX as usize).then_some(())?;
        sources[index] = referral.sources.len();
        referral.sources.push((fragment.place.server, fragment.place.id, need));
    }
    let mut at = packed_before(stripe, units.start);
    for unit in &stripe.units[units.clone()] {
        (unit.packed as usize == unit.bytes.len()).then_some(())?;
        let cells =
            cells(stripe, at..at + unit.packed).map(|(index, cell)| (sources[index], cell.len() as u32));
        referral.units.push((unit.crc, cells.collect()));
        at += unit.packed;
    }
    Some(referral)
}

/// The range of any `k` fragments from which all `needs` decode.
pub(super) fn window(stripe: &Stripe, needs: &[Option<Range<u32>>]) -> Range<u32> {
    let hull = needs
        .iter()
        .flatten()
        .cloned()
        .reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
    let columns = aligned(&hull.expect("something is read"), COLUMN_BYTES);
    columns.start..columns.end.min(stripe.fragment_bytes)
}

fn cut(part: &Option<Part>, bytes: &Range<u32>) -> Option<Bytes> {
    let (range, data) = part.as_ref().filter(|(range, _)| encloses(range, bytes))?;
    Some(data.slice(indices(bytes, range.start)))
}

/// The [span](Stripe::span) of some units. `None` if the parts are too few or wrong.
pub(in crate::pg) fn decode(stripe: &Stripe, parts: &[Option<Part>], units: &Range<usize>) -> Option<Bytes> {
    let needs = needs(stripe, units);
    if needs.iter().zip(parts).all(|(need, part)| need.as_ref().is_none_or(|need| cut(part, need).is_some()))
    {
        return unpack(stripe, parts, units);
    }
    let window = window(stripe, &needs);
    let data = restore(stripe, parts, &window)?.into_iter().map(|bytes| Some((window.clone(), bytes)));
    unpack(stripe, &data.collect::<Vec<_>>(), units)
}

fn unpack(stripe: &Stripe, parts: &[Option<Part>], units: &Range<usize>) -> Option<Bytes> {
    let (span, mut at) = (stripe.span(units), packed_before(stripe, units.start));
    let (mut bytes, mut decompressor) = (Vec::with_capacity(span.len()), None);
    for unit in &stripe.units[units.clone()] {
        let place = indices(&unit.bytes, span.start);
        bytes.resize(place.start, 0);
        for (index, cell) in cells(stripe, at..at + unit.packed) {
            bytes.extend_from_slice(&cut(&parts[index], &cell)?);
        }
        at += unit.packed;
        if bytes.len() < place.end {
            let frame = bytes[place.start..].to_vec();
            bytes.resize(place.end, 0);
            let zstd = decompressor.get_or_insert_with(zstd::bulk::Decompressor::new).as_mut().ok()?;
            zstd.decompress_to_buffer(&frame, &mut bytes[place.clone()]).ok()?;
        }
        (crc32c(&bytes[place]) == unit.crc).then_some(())?;
    }
    Some(bytes.into())
}

/// Whole fragments. `None` unless each matches its recorded checksum.
pub(super) fn rebuild(stripe: &Stripe, parts: &[Option<Part>], wanted: &[usize]) -> Option<Vec<Bytes>> {
    let whole = 0..stripe.fragment_bytes;
    let copies: Option<Vec<Bytes>> = wanted.iter().map(|index| cut(&parts[*index], &whole)).collect();
    let fragments = copies.or_else(|| {
        let mut all = restore(stripe, parts, &whole)?;
        if wanted.iter().any(|index| *index >= stripe.k()) {
            all.extend(parity(stripe.code, &all)?);
        }
        Some(wanted.iter().map(|index| all[*index].clone()).collect())
    })?;
    wanted
        .iter()
        .zip(&fragments)
        .all(|(index, bytes)| crc32c(bytes) == stripe.fragments[*index].crc)
        .then_some(fragments)
}

/// The window of the data fragments, from damaged parts. Where too few are intact, it has bytes that fail their checksums.
pub(super) fn salvage(
    stripe: &Stripe,
    parts: &[Option<Part>],
    damage: &[Damage],
    window: &Range<u32>,
) -> Vec<Option<Part>> {
    let edges = damage.iter().flatten().flat_map(|range| [range.start, range.end]);
    let ends =
        BTreeSet::from_iter(edges.filter(|at| window.start < *at && *at < window.end).chain([window.end]));
    let (mut data, mut start) = (vec![Vec::new(); stripe.k()], window.start);
    for end in ends {
        let piece = std::mem::replace(&mut start, end)..end;
        let is_intact = |damage: &Damage| !damage.iter().any(|range| range.contains(&piece.start));
        let intact = Vec::from_iter(
            parts.iter().zip(damage).map(|(part, damage)| part.clone().filter(|_| is_intact(damage))),
        );
        let as_read = || intact.iter().map(|part| cut(part, &piece).unwrap_or_default()).collect();
        for (all, bytes) in data.iter_mut().zip(restore(stripe, &intact, &piece).unwrap_or_else(as_read)) {
            all.extend_from_slice(&bytes);
            all.resize((end - window.start) as usize, 0);
        }
    }
    let mut salvaged = Vec::from_iter(data.into_iter().map(|bytes| Some((window.clone(), bytes.into()))));
    salvaged.resize(parts.len(), None);
    salvaged
}

fn slices(length: usize) -> impl Iterator<Item = Range<usize>> {
    (0..length).step_by(SLICE_BYTES as usize).map(move |at| at..length.min(at + SLICE_BYTES as usize))
}

fn parity(Code { k, m, .. }: Code, data: &[Bytes]) -> Option<Vec<Bytes>> {
    if k == 1 {
        return Some(vec![data[0].clone(); m.into()]);
    }
    let mut parity = Vec::from_iter((0..m).map(|_| Vec::with_capacity(data[0].len())));
    for slice in slices(data[0].len()) {
        let mut encoder = ReedSolomonEncoder::new(k.into(), m.into(), slice.len()).ok()?;
        data.iter().try_for_each(|bytes| encoder.add_original_shard(&bytes[slice.clone()])).ok()?;
        let coded = encoder.encode().ok()?;
        parity.iter_mut().zip(coded.recovery_iter()).for_each(|(all, part)| all.extend_from_slice(part));
    }
    Some(parity.into_iter().map(Bytes::from).collect())
}

/// The window of every data fragment.
fn restore(stripe: &Stripe, parts: &[Option<Part>], window: &Range<u32>) -> Option<Vec<Bytes>> {
    let (k, present) = (stripe.k(), Vec::from_iter(parts.iter().map(|part| cut(part, window))));
    if k == 1 {
        return Some(vec![present.into_iter().flatten().next()?]);
    }
    let mut restored = vec![Vec::new(); k];
    for slice in slices(window.len()).filter(|_| present[..k].contains(&None)) {
        let mut decoder = ReedSolomonDecoder::new(k, stripe.code.m.into(), slice.len()).ok()?;
        for (index, bytes) in
            present.iter().enumerate().filter_map(|(index, bytes)| Some((index, bytes.as_ref()?))).take(k)
        {
            match index.checked_sub(k) {
                None => decoder.add_original_shard(index, &bytes[slice.clone()]).ok()?,
                Some(index) => decoder.add_recovery_shard(index, &bytes[slice.clone()]).ok()?,
            }
        }
        for (index, bytes) in decoder.decode().ok()?.restored_original_iter() {
            restored[index].reserve_exact(window.len() - slice.start);
            restored[index].extend_from_slice(bytes);
        }
    }
    Some(
        present
            .into_iter()
            .zip(restored)
            .map(|(present, restored)| present.unwrap_or(restored.into()))
            .collect(),
    )
}

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
