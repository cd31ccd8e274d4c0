//! Multipart uploads.
//!
//! Part N of size S is written at (N − 1) × S of a sparse *data file*, so that completing copies little or nothing. Only a
//! part's first attempt goes there, because a retry that fails must not damage it. Other parts get files of their own.

use super::{Checksum, Contents, Labels, Target};
use crate::attr::Timestamp;
use crate::id::InodeId;
use serde::{Deserialize, Serialize};

/// Highest number of a part.
pub const PARTS_MAX: u32 = 10_000;
/// Least size of every part but the last.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Most unfinished uploads of a bucket.
pub const UPLOADS_MAX: u64 = 100_000;
/// Most data files of an upload. The second is for when the short last part has come first.
const DATA_FILES_MAX: usize = 2;
/// Most parts' worth of holes in a data file. Quotas count holes.
const HOLES_MAX: u32 = 16;

/// An upload as it was asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// Of the object.
    pub key: String,
    /// Of the object.
    pub labels: Labels,
    /// The algorithm of its checksums, and whether the object's covers its bytes and not the checksums of its parts.
    pub checksum: Option<(String, bool)>,
}

/// The sparse file for an upload's parts of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    /// The file.
    pub inode: InodeId,
    /// The size of its parts.
    pub part_bytes: u64,
    /// How many were begun.
    pub attempts: u32,
}

/// An upload as it is now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadState {
    /// As it was asked for.
    pub upload: Upload,
    /// When it began.
    pub started: Timestamp,
    /// Rises whenever an attempt at a part begins or ends.
    pub version: u64,
    /// By rising size of their parts.
    pub data_files: Vec<DataFile>,
    /// A completion may change the data files, so no part is written there any more.
    pub is_claimed: bool,
    /// It was completed or aborted, and some of its files are left.
    pub has_ended: bool,
}

impl UploadState {
    /// Whether the first attempt at a part goes into the data file for its size.
    pub fn takes_in_place(&self, number: u32, bytes: u64) -> bool {
        let attempts = match self.data_files.last() {
            Some(file) if file.part_bytes == bytes => file.attempts,
            Some(file) if file.part_bytes > bytes || self.data_files.len() >= DATA_FILES_MAX => return false,
            _ => 0,
        };
        !self.is_claimed && bytes >= PART_BYTES_MIN && number <= attempts + HOLES_MAX
    }
}

/// A part that was received whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// In bytes.
    pub size: u64,
    /// Of its bytes.
    pub md5: [u8; 16],
    /// Likewise.
    pub checksum: Option<Checksum>,
}

/// How an attempt at a part ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attempt {
    /// It was written into the data file and synced.
    InPlace(Part),
    /// It was begun there, has failed, and writes no more.
    Failed,
    /// It has a file of its own.
    Separate(Part, Contents),
}

/// Where a part's bytes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartPlace {
    /// The file.
    pub inode: InodeId,
    /// The offset in it.
    pub offset: u64,
}

/// What is known of one part number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartState {
    /// An attempt in a data file has not ended. Its gateway may be stalled, and write at any time.
    pub writing: Option<PartPlace>,
    /// The attempt that succeeded last, and when.
    pub stored: Option<(Part, PartPlace, Timestamp)>,
}

/// An upload and some of its parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadPage {
    /// The upload.
    pub state: UploadState,
    /// Where a part's own file is written.
    pub target: Target,
    /// By rising number. They are all that are left if they are fewer than were asked for.
    pub parts: Vec<(u32, PartState)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_parts_of_the_largest_size_go_in_place() {
        let (mut state, size) = (UploadState::default(), 8 << 20);
        assert!(state.takes_in_place(1, size) && state.takes_in_place(HOLES_MAX, size));
        assert!(!state.takes_in_place(PARTS_MAX, size) && !state.takes_in_place(1, PART_BYTES_MIN - 1));
        state.data_files.push(DataFile { inode: InodeId(9), part_bytes: size, attempts: 100 });
        assert!(state.takes_in_place(100 + HOLES_MAX, size) && !state.takes_in_place(101 + HOLES_MAX, size));
        assert!(!state.takes_in_place(2, size - 1) && state.takes_in_place(2, size + 1));
        state.data_files.push(DataFile { inode: InodeId(10), part_bytes: size + 1, attempts: 1 });
        assert!(!state.takes_in_place(3, size + 2) && state.takes_in_place(3, size + 1));
        state.is_claimed = true;
        assert!(!state.takes_in_place(3, size + 1));
    }
}
