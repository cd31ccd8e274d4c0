//! A pool's settings for cold data.

use crate::text::escape;
use crate::units;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// `k` fragments of data and `m` of parity, any `k` of which give the data. With a `k` of 1 all are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Code {
    /// Data fragments.
    pub k: u8,
    /// Parity fragments.
    pub m: u8,
}

impl Code {
    /// The codes that a refusal proposes, best first.
    pub const PROPOSED: &[Self] =
        &[Self::new(8, 3), Self::new(4, 2), Self::new(3, 2), Self::new(2, 2), Self::new(2, 1)];

    /// A code with these fields.
    pub const fn new(k: u8, m: u8) -> Self {
        Self { k, m }
    }

    /// The number of all fragments.
    pub fn width(self) -> usize {
        usize::from(self.k) + usize::from(self.m)
    }

    /// Accepts the codes that a pool's `erasure` may have.
    ///
    /// # Errors
    /// The limits, as a message.
    pub fn check(self) -> Result<Self, String> {
        match (self.k, self.m) {
            (2..=16, 1..=4) => Ok(self),
            _ => Err(not_a_code(&self.to_string())),
        }
    }
}

fn not_a_code(text: &str) -> String {
    format!(
        "erasure is 'off', or K+M with K from 2 to 16 and M from 1 to 4, such as 4+2; not '{}'",
        escape(text)
    )
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.k, self.m)
    }
}

impl FromStr for Code {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |(k, m): (&str, &str)| Some(Self::new(k.trim().parse().ok()?, m.trim().parse().ok()?));
        text.split_once('+').and_then(parse).ok_or_else(|| not_a_code(text))?.check()
    }
}

/// What becomes of a pool's cold chunks. A pool without a policy keeps and repairs the stripes that it has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The erasure code.
    pub erasure: Option<Code>,
    /// Whether they are compressed with zstd.
    pub is_compressed: bool,
    /// Most fragments of one stripe in one failure domain.
    pub per_domain: u8,
    /// A chunk is cold after so many seconds without a change.
    pub after_s: u64,
    /// The device class for fragments, if it is not that of the pool's rule.
    pub class: Option<String>,
}

impl Default for Policy {
    fn default() -> Self {
        Self { erasure: None, is_compressed: false, per_domain: 1, after_s: 3600, class: None }
    }
}

impl Policy {
    /// Whether all stripes are to become replicas again.
    pub fn is_off(&self) -> bool {
        self.erasure.is_none() && !self.is_compressed
    }

    /// The code of new stripes in a pool of `size` replicas.
    pub fn code(&self, size: u32) -> Option<Code> {
        self.erasure.or(self.is_compressed.then(|| Code::new(1, size.saturating_sub(1) as u8)))
    }
}

/// A change of one field of a [`Policy`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see the fields")]
pub enum Setting {
    Erasure(Option<Code>),
    Compression(bool),
    /// `None` is the smallest value that fits.
    PerDomain(Option<u8>),
    After(u64),
    Class(Option<String>),
}

impl Setting {
    /// Reads a setting as people type it. `None` if a policy has no setting of this name.
    pub fn parse(name: &str, value: &str) -> Option<Result<Self, String>> {
        let word = value.trim().to_ascii_lowercase();
        let is_off = ["off", "none", "no", "false"].contains(&word.as_str());
        let wrong = |expected: &str| format!("{name} is {expected}, not '{}'", escape(value));
        Some(match name {
            "erasure" if is_off => Ok(Self::Erasure(None)),
            "erasure" => value.parse().map(|code| Self::Erasure(Some(code))),
            "compression" if is_off || ["zstd", "on", "yes", "true"].contains(&word.as_str()) => {
                Ok(Self::Compression(!is_off))
            }
            "compression" => Err(wrong("'zstd' or 'off'")),
            "per_domain" if word == "auto" => Ok(Self::PerDomain(None)),
            "per_domain" => {
                word.parse().map(|most| Self::PerDomain(Some(most))).map_err(|_| wrong("1 to 4, or 'auto'"))
            }
            "cold_after" => units::seconds(value).map(Self::After).map_err(|why| format!("{name}: {why}")),
            "cold_class" => Ok(Self::Class((!is_off).then(|| value.trim().to_owned()))),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_people_type_them() {
        for (name, value, setting) in [
            ("erasure", " 4 + 2\r", Setting::Erasure(Some(Code::new(4, 2)))),
            ("erasure", "OFF", Setting::Erasure(None)),
            ("compression", "ZSTD", Setting::Compression(true)),
            ("compression", "none", Setting::Compression(false)),
            ("cold_after", "1h", Setting::After(3600)),
            ("cold_after", "0", Setting::After(0)),
            ("per_domain", "auto", Setting::PerDomain(None)),
            ("cold_class", "none", Setting::Class(None)),
        ] {
            assert_eq!(Setting::parse(name, value), Some(Ok(setting)));
        }
        for code in ["1+2", "17+1", "4+0", "4+5", "300+2", "4", "", "4+2+1"] {
            assert!(Setting::parse("erasure", code).unwrap().unwrap_err().contains("2 to 16"), "{code}");
        }
        assert!(Setting::parse("compression", "lz4").unwrap().unwrap_err().contains("'lz4'"));
        assert_eq!(Setting::parse("size", "3"), None);
    }
}
