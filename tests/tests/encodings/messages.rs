//! The types that travel between processes, and the lines in which their encodings are recorded.
//!
//! This file and `sampler.rs` also compile in a released tree, which is where recordings are made.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::sampler::Coverage;

/// A type that is the header of a frame, or is encoded into a payload.
pub(super) struct Message {
    pub(super) name: &'static str,
    /// Lines for values that reach new places.
    samples: fn(&str, &mut Coverage) -> Vec<String>,
    /// The line of the value that these bytes decode to.
    pub(super) decode: fn(&str, &[u8]) -> Result<String, String>,
}

pub(super) fn messages() -> Vec<Message> {
    use protocol::{
        access, call, claim, cold, coordination, data, data_call, map_change, meta, ranges, replication,
        snapshot, znode,
    };
    vec![
        message::<meta::MetaRequest>("MetaRequest"),
        message::<meta::MetaResponse>("MetaResponse"),
        message::<meta::Push>("Push"),
        message::<call::Call>("Call"),
        message::<call::Response>("Response"),
        message::<call::Notice>("Notice"),
        message::<coordination::transaction::Failure>("transaction::Failure"),
        message::<access::Request>("access::Request"),
        message::<access::Revocations>("Revocations"),
        message::<access::JoinRequest>("JoinRequest"),
        message::<access::JoinResponse>("JoinResponse"),
        message::<data::DataRequest>("DataRequest"),
        message::<data::DataResponse>("DataResponse"),
        message::<Vec<data::ListedObject>>("ListedObjects"),
        message::<ranges::FileRange>("FileRange"),
        message::<ranges::Stored>("Stored"),
        message::<replication::PeerFrame>("PeerFrame"),
        message::<znode::forward::Batch>("forward::Batch"),
        message::<zab::Message>("zab::Message"),
        message::<metadata_server::state::txn::Txn>("Txn"),
        message::<data_call::DataCall>("DataCall"),
        message::<data_call::Findings>("Findings"),
        message::<map_change::MapChange>("MapChange"),
        message::<cold::fragment::Request>("fragment::Request"),
        message::<cold::fragment::Response>("fragment::Response"),
        message::<claim::Step>("claim::Step"),
        message::<snapshot::Property>("Property"),
    ]
}

/// The types that are part of a message, and of a stored record too.
pub(super) fn stored_types() -> Vec<Message> {
    vec![
        message::<protocol::meta::MetaReply>("meta::MetaReply"),
        message::<protocol::meta::Push>("meta::Push"),
        message::<protocol::znode::Outcomes>("znode::Outcomes"),
        message::<protocol::object::Outcome>("object::Outcome"),
        message::<protocol::object::Refusal>("object::Refusal"),
        message::<protocol::coordination::transaction::Failure>("coordination::transaction::Failure"),
        message::<protocol::Attr>("Attr"),
        message::<protocol::Truncation>("Truncation"),
        message::<protocol::meta::ClientInfo>("meta::ClientInfo"),
        message::<protocol::locks::LockTable>("locks::LockTable"),
        message::<protocol::map::DataServerInfo>("map::DataServerInfo"),
        message::<protocol::map::Pool>("map::Pool"),
        message::<protocol::map::PgConfig>("map::PgConfig"),
        message::<protocol::map::Overrides>("map::Overrides"),
        message::<protocol::map::Generation>("map::Generation"),
        message::<protocol::meta::FullRatios>("meta::FullRatios"),
        message::<protocol::ticket::TicketSecret>("ticket::TicketSecret"),
        message::<protocol::access::Scope>("access::Scope"),
        message::<protocol::access::TokenTerms>("access::TokenTerms"),
        message::<protocol::access::Holder>("access::Holder"),
        message::<protocol::access::AuthorityPem>("access::AuthorityPem"),
        message::<protocol::access::Joined>("access::Joined"),
        message::<protocol::identity::Role>("identity::Role"),
        message::<protocol::fleet::Event>("fleet::Event"),
        message::<protocol::quota::Limits>("quota::Limits"),
        message::<protocol::terms::Amount>("terms::Amount"),
        message::<protocol::trash::Entry>("trash::Entry"),
        message::<protocol::coordination::Instance>("coordination::Instance"),
        message::<protocol::coordination::watch::ChangeKind>("coordination::watch::ChangeKind"),
        message::<protocol::snapshot::State>("snapshot::State"),
        message::<protocol::snapshot::Period>("snapshot::Period"),
        message::<protocol::snapshot::Retention>("snapshot::Retention"),
        message::<protocol::snapshot::Property>("snapshot::Property"),
        message::<protocol::object::AccessKey>("object::AccessKey"),
        message::<protocol::object::KeyTerms>("object::KeyTerms"),
        message::<protocol::object::Digest>("object::Digest"),
        message::<protocol::object::Labels>("object::Labels"),
        message::<protocol::object::UploadState>("object::UploadState"),
        message::<protocol::object::PartState>("object::PartState"),
        message::<protocol::object::settings::Settings>("object::settings::Settings"),
        message::<protocol::znode::Lifetime>("znode::Lifetime"),
        message::<protocol::znode::Event>("znode::Event"),
        message::<protocol::meta::BackupHead>("meta::BackupHead"),
        message::<protocol::history::Mark>("history::Mark"),
        message::<protocol::replication::LogEntry>("replication::LogEntry"),
        message::<protocol::replication::Position>("replication::Position"),
        message::<protocol::replication::Fill>("replication::Fill"),
        message::<protocol::replication::Cursor>("replication::Cursor"),
        message::<protocol::replication::Unit>("replication::Unit"),
        message::<protocol::replication::TableImage>("replication::TableImage"),
        message::<protocol::replication::ScrubRecord>("replication::ScrubRecord"),
        message::<protocol::cold::Code>("cold::Code"),
        message::<protocol::cold::Policy>("cold::Policy"),
        message::<protocol::cold::fragment::FragmentId>("cold::fragment::FragmentId"),
        message::<protocol::cold::fragment::Damage>("cold::fragment::Damage"),
        message::<zab::Membership>("zab::Membership"),
        message::<zab::Record>("zab::Record"),
    ]
}

fn message<T: Serialize + DeserializeOwned + Debug>(name: &'static str) -> Message {
    Message {
        name,
        samples: |name, coverage| coverage.samples::<T>(name).iter().map(|value| line(name, value)).collect(),
        decode: |name, bytes| {
            let value = protocol::frame::decode_header::<T>(bytes).map_err(|error| error.to_string())?;
            Ok(line(name, &value))
        },
    }
}

/// `TYPE ENCODING VALUE`
fn line<T: Serialize + Debug>(name: &str, value: &T) -> String {
    format!("{name} {} {value:?}", hex(&postcard::to_vec(value).expect("a message encodes")))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Lines that reach every variant of these types.
fn recording(types: &[Message]) -> String {
    let mut coverage = Coverage::default();
    let lines: Vec<String> =
        types.iter().flat_map(|message| (message.samples)(message.name, &mut coverage)).collect();
    assert_eq!(coverage.missed(), [""; 0]);
    lines.join("\n") + "\n"
}

/// With `ZABFS_RECORD_ENCODINGS=DIRECTORY`, this also writes the recordings of this tree.
#[test]
fn every_variant_of_every_message_has_a_sample() {
    let protocol = recording(&messages());
    if let Some(directory) = std::env::var_os("ZABFS_RECORD_ENCODINGS").map(std::path::PathBuf::from) {
        for (name, text) in [("protocol.txt", protocol), ("stored-types.txt", recording(&stored_types()))] {
            std::fs::write(directory.join(name), text).expect("the recording can be written");
        }
    }
}
