//! What a backup says about machines, for those who restore it.

use super::BackupError;
use super::encryption::{BackupFile, Keys};
use crate::cluster::access::{AuthorityRow, authority_key};
use crate::state::history::History;
use crate::state::key;
use bytes::Buf as _;
use protocol::DataServerId;
use protocol::access::{AuthorityPem, machine_of};
use protocol::identity::Role;
use protocol::map::DataServerInfo;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A summary of a backup.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The data servers and their hosts.
    pub hosts: BTreeMap<DataServerId, String>,
    /// The names of the machines that have joined or have data servers.
    pub machines: BTreeSet<String>,
    /// The authority, if machines can join.
    pub authority: Option<AuthorityPem>,
    /// The number that the next metadata server would have got.
    pub next_metadata_id: u32,
    /// The names of all certificates.
    pub certificates: BTreeSet<String>,
    /// The addresses of the machines with data servers.
    pub addresses: BTreeSet<std::net::IpAddr>,
    /// The names of the S3 access keys.
    pub access_keys: Vec<String>,
    /// Newer metadata that the state is known to lack.
    pub(crate) witnessed: protocol::history::Mark,
}

impl Inventory {
    /// Reads a whole backup.
    ///
    /// # Errors
    /// It is none, or damaged.
    pub fn of(file: &Path) -> Result<Self, BackupError> {
        Self::with_keys(file, &Keys::default())
    }

    /// The same for a backup that may be encrypted.
    ///
    /// # Errors
    /// As there, or none of the keys fits.
    pub fn with_keys(file: &Path, keys: &Keys) -> Result<Self, BackupError> {
        let (mut reader, mut found, authority, history) =
            (BackupFile::open(file)?.read(keys)?, Self::default(), authority_key(), History::key());
        while let Some(mut block) = reader.next_block()? {
            while let (Ok(key_bytes), Ok(value_bytes)) = (block.try_get_u32_le(), block.try_get_u32_le()) {
                let mut take = |count: u32| block.split_to(block.len().min(count as usize));
                let (row, value) = (take(key_bytes), take(value_bytes));
                let undecodable = |error: protocol::frame::DecodeError| BackupError::Rows(error.to_string());
                if row.starts_with(&[key::MAP, key::MAP_SERVER]) {
                    let info: DataServerInfo = postcard::from_bytes(&value).map_err(undecodable)?;
                    found.machines.insert(info.host.clone());
                    found.addresses.insert(info.address.ip());
                    found
                        .hosts
                        .insert(DataServerId(key::number_at(&row, 2).unwrap_or_default() as u32), info.host);
                } else if let [key::CERTIFICATE, name @ ..] = &row[..] {
                    found.machines.extend(machine_of(&String::from_utf8_lossy(name)).map(str::to_owned));
                    found.certificates.insert(String::from_utf8_lossy(name).into_owned());
                } else if row.starts_with(&[key::ACCESS_KEY]) {
                    // A row begins with the name.
                    found.access_keys.push(postcard::from_bytes(&value).map_err(undecodable)?);
                } else if row == history {
                    let row: History = postcard::from_bytes(&value).map_err(undecodable)?;
                    found.witnessed = row.witness.map(|witness| witness.mark).unwrap_or_default();
                } else if row == authority {
                    let row: AuthorityRow = postcard::from_bytes(&value).map_err(undecodable)?;
                    (found.authority, found.next_metadata_id) =
                        (Some(row.pem), row.next_ids[Role::Metadata as usize]);
                }
            }
        }
        Ok(found)
    }
}
