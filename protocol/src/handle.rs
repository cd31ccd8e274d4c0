//! What a handle is for. The upper 16 bits of its number say so, and so reach every leader with it.

const TAG_SHIFT: u32 = 48;
const EXECUTION_TAG: u64 = 0x7a78;
const REFERENCE_TAG: u64 = 0x7a72;
const WRITING_TAG: u64 = 0x7a77;

/// Why a session has a file open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To read or write it.
    Access,
    /// A process executes it, so other sessions cannot change its bytes.
    Execution,
    /// The kernel may refer to it without having opened it: an `O_PATH` descriptor or a bind mount.
    Reference,
    /// It is open for writing. Older clients say [`Access`](Self::Access).
    Writing,
}

impl Purpose {
    /// The purpose of a handle.
    pub fn of(handle: u64) -> Self {
        match handle >> TAG_SHIFT {
            EXECUTION_TAG => Self::Execution,
            REFERENCE_TAG => Self::Reference,
            WRITING_TAG => Self::Writing,
            _ => Self::Access,
        }
    }

    /// The handle for this purpose with a serial number below 2⁴⁸.
    pub fn handle(self, serial: u64) -> u64 {
        match self {
            Self::Access => serial,
            Self::Writing => WRITING_TAG << TAG_SHIFT | serial,
            Self::Execution => EXECUTION_TAG << TAG_SHIFT | serial,
            Self::Reference => REFERENCE_TAG << TAG_SHIFT | serial,
        }
    }
}
