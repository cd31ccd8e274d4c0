//! Events that the journal has still to record.

use protocol::fleet::Event;

/// Most notes between two transactions. Further ones are counted.
const NOTES_MAX: usize = 256;
/// Longest text of an event, in bytes.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Access,
    Data,
    Election,
    Eviction,
    Machine,
    Metadata,
    Mount,
    Recovery,
    Repair,
    Setting,
}

impl Kind {
    pub(crate) fn word(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// What a leader has still to record.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    events: Vec<Event>,
    dropped: u64,
}

impl Notes {
    /// The events so far, and one for those that were dropped.
    pub(crate) fn pending(&self, time: i64) -> impl Iterator<Item = Event> {
        let dropped = (self.dropped > 0).then(|| {
            event(time, "journal", true, &format!("{} further events were not recorded", self.dropped))
        });
        self.events.iter().cloned().chain(dropped)
    }

    pub(crate) fn add(&mut self, time: i64, kind: Kind, text: &str) {
        match self.events.len() < NOTES_MAX {
            true => self.events.push(event(
                time,
                &kind.word(),
                matches!(kind, Kind::Eviction | Kind::Repair),
                text,
            )),
            false => self.dropped += 1,
        }
    }
}

pub(crate) fn event(time: i64, kind: &str, is_warning: bool, text: &str) -> Event {
    let mut event = Event::default();
    (event.time, event.kind, event.is_warning) = (time, kind.to_owned(), is_warning);
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].clone_into(&mut event.text);
    event
}
