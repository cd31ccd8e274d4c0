//! How a mount is asked for, and the text after `-o`. Pure.

use crate::exclusive::Exclusive;
use crate::fuse::MountOptions;
use crate::mount_flags::FlagChanges;
use crate::snapshot::JobSnapshot;
use protocol::transport::Resolver;
use protocol::units;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Session timeout that mounts ask for by default.
pub(crate) const SESSION_TIMEOUT_DEFAULT: Duration =
    Duration::from_millis(protocol::meta::SESSION_TIMEOUT_MS_DEFAULT as u64);
/// A mount is given up if no metadata server leads within this time.
pub(crate) const START_PATIENCE: Duration = Duration::from_secs(30);

/// Options that a remount cannot change.
const FIXED_AT_MOUNT: [&str; 27] = [
    "exclusive",
    "holder",
    "async_dio",
    "noasync_dio",
    "private_names",
    "noprivate_names",
    "errors",
    "rescue_dir",
    "fuseblk",
    "nofuseblk",
    "network_threads",
    "metrics_listen",
    "cache",
    "memory",
    "kernel_cache",
    "nokernel_cache",
    "write_through",
    "nowrite_through",
    "timeout",
    "session_timeout",
    "subtree",
    "snapdir",
    "nosnapdir",
    "read_ahead",
    "allow_other",
    "noallow_other",
    "fsname",
];

/// Everything that a mount needs to know.
#[derive(Clone, Default)]
pub struct MountConfig {
    /// Addresses of metadata servers.
    pub metadata: Vec<SocketAddr>,
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub identity: PathBuf,
    /// Where to mount.
    pub mountpoint: PathBuf,
    /// The cluster's directory that becomes the root of the mount: `/`, or an absolute path.
    pub subtree: String,
    /// Wanted session timeout.
    pub session_timeout: Duration,
    /// What the kernel is told.
    pub options: MountOptions,
    /// Resolves the host names of metadata servers again whenever the mount reconnects.
    pub resolver: Resolver,
    /// What is cached.
    pub cache: CacheOptions,
    /// The flags of an ordinary user's mount. Root uses [`set_flags`](crate::remount::set_flags) instead. `relatime`
    /// counts here for every user.
    pub user_flags: FlagChanges,
    /// Where what is left of dropped work is saved, instead of the default.
    pub rescue_dir: Option<PathBuf>,
    /// Whether to mount with the type `fuseblk` if that is possible. `None` stands for the cluster's setting.
    pub fuseblk: Option<bool>,
    /// Mounts although the cluster does not answer; calls wait for it then. The value stands for the cluster's setting `fuseblk`.
    pub early: Option<bool>,
    /// The locks, queues, barriers and services in `.zabfs` belong to the mounted directory, not to the whole cluster.
    pub private_names: bool,
    /// Whether one thread's asynchronous calls run in parallel. `None` allows it where io_uring keeps its positions then.
    pub async_dio: Option<bool>,
    /// `-o write_through=always`: descriptors for reading and writing use the page cache whoever opens them, in both cache modes.
    /// `None` stands for the cluster's setting.
    pub always_writes_through: Option<bool>,
    /// `-o exclusive`. It has no effect on a snapshot, or with a read-only certificate.
    pub exclusive: Option<Exclusive>,
    /// For `zabfs snapshot run`: the snapshot to mount in place of the subtree.
    #[doc(hidden)]
    pub job: Option<JobSnapshot>,
}

/// An option that cannot be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// No such option.
    #[error(
        "the mount option '{0}' is not known; known are ro, rw, timeout=SECONDS, session_timeout=SECONDS, \
         subtree=/PATH, read_ahead=KIB, cache=strict|full, memory=MIB, nokernel_cache, write_through[=always], nowrite_through, async_dio, nosnapdir, private_names, exclusive[=NAME], holder=TEXT, allow_other, noallow_other, \
         errors=remount-ro|continue, rescue_dir=/PATH, fuseblk, nofuseblk, fsname=NAME, metrics_listen=ADDRESS, network_threads=COUNT, and the generic options of mount(8) such as nosuid, nodev, noexec, sync and remount"
    )]
    Unknown(String),
    /// A value that makes no sense.
    #[error("the mount option '{option}' needs {wanted}")]
    Value {
        /// As given.
        option: String,
        /// What it takes.
        wanted: &'static str,
    },
}

impl MountConfig {
    /// The defaults for a cluster, an identity and a mountpoint.
    pub fn new(metadata: Vec<SocketAddr>, identity: PathBuf, mountpoint: PathBuf) -> Self {
        let (subtree, session_timeout) = ("/".to_owned(), SESSION_TIMEOUT_DEFAULT);
        Self { metadata, identity, mountpoint, subtree, session_timeout, ..Self::default() }
    }

    /// Applies the text after one `-o`: options separated by commas, later ones win.
    ///
    /// # Errors
    /// The first option that is not known or has a wrong value.
    pub fn apply(&mut self, text: &str) -> Result<(), OptionError> {
        split(text).try_for_each(|option| self.apply_one(option))
    }

    fn apply_one(&mut self, option: &str) -> Result<(), OptionError> {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (option, None),
        };
        let options = &mut self.options;
        match (name, value) {
            ("ro", None) => options.read_only = true,
            ("rw", None) => options.read_only = false,
            ("allow_other", None) => options.allow_other = true,
            ("noallow_other", None) => options.allow_other = false,
            ("suid", None) => options.no_suid = false,
            ("nosuid", None) => options.no_suid = true,
            ("dev", None) => options.no_dev = false,
            ("nodev", None) => options.no_dev = true,
            ("exec", None) => options.no_exec = false,
            ("noexec", None) => options.no_exec = true,
            ("timeout", value) => {
                options.request_timeout = match seconds(option, value, 0..=86_400)? {
                    Duration::ZERO => None,
                    timeout => Some(timeout),
                };
            }
            ("session_timeout", value) => self.session_timeout = seconds(option, value, 1..=300)?,
            ("read_ahead", value) => {
                let kib = value.and_then(|value| units::size_in(value, units::KIB).ok());
                let wanted = "a number of KiB, or a size such as 4M";
                options.read_ahead_kib =
                    kib.ok_or_else(|| OptionError::Value { option: option.to_owned(), wanted })?;
            }
            ("default_permissions", None) => options.default_permissions = true,
            ("fsname", Some(name)) => options.source = name.to_owned(),
            ("subtree", Some(path)) if path.starts_with('/') => self.subtree = path.to_owned(),
            ("subtree", _) => {
                let wanted = "an absolute path in the cluster";
                return Err(OptionError::Value { option: option.to_owned(), wanted });
            }
            // For mount(8), fstab and systemd; they mean nothing here.
            ("defaults" | "_netdev" | "nofail" | "auto" | "noauto" | "bootwait" | "nobootwait", None)
            | ("bg" | "fg", None)
            | ("nouser" | "users" | "nousers" | "owner" | "noowner" | "group" | "nogroup", None)
            | ("user" | "comment" | "helper" | "uhelper", _)
            | ("silent" | "loud" | "iversion" | "noiversion" | "nomand" | "nonempty", None)
            | ("relatime" | "noatime" | "nodiratime" | "strictatime" | "async", None)
            | ("subtype", Some("zabfs")) => {}
            (name, _) if name.starts_with("x-") || name.starts_with("X-") => {}
            // A strict mount commits every change of a directory before it returns.
            ("dirsync", None) => {}
            _ => return Err(OptionError::Unknown(option.to_owned())),
        }
        Ok(())
    }
}

/// The `-o` options of a command line. Besides what [`MountConfig::apply`] takes, they may be `remount` and any flag that
/// the kernel implements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionList<'a> {
    options: Vec<&'a str>,
    sloppy: bool,
}

/// What an [`OptionList`] asks for beyond a [`MountConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remainder {
    /// For [`set_flags`](crate::remount::set_flags).
    pub flags: FlagChanges,
    /// One message for each option that has no effect.
    pub warnings: Vec<String>,
    /// Where the mount process is to serve its metrics.
    pub metrics_listen: Option<String>,
    /// For [`set_network_threads`](protocol::transport::set_network_threads), as it was typed.
    pub network_threads: Option<String>,
}

/// Whether a mount may defer work (`docs/use/CACHING.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheMode {
    /// A change returns when the cluster has it.
    Strict,
    /// As on a local disk: a change returns when the mount has it, and is durable after `fsync`.
    Full,
}

/// What a mount does when deferred work is dropped with its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorMode {
    /// It refuses changes and syncs until it is resumed, as ext4 does after an error in its journal.
    #[default]
    RemountRo,
    /// It reports the loss, and goes on.
    Continue,
}

/// A text that names no [`CacheMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{}' is not a cache mode; the modes are strict and full", protocol::text::escape(.0))]
pub struct UnknownCacheMode(String);

impl CacheMode {
    /// As in `-o cache=`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Full => "full",
        }
    }
}

impl fmt::Display for CacheMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

impl FromStr for CacheMode {
    type Err = UnknownCacheMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_named = |mode: &Self| mode.name().eq_ignore_ascii_case(text.trim());
        [Self::Strict, Self::Full].into_iter().find(is_named).ok_or_else(|| UnknownCacheMode(text.to_owned()))
    }
}

/// What a mount caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheOptions {
    /// The cache is sized to keep the mount process below this many bytes. Data in flight and mapped pages come on top.
    pub memory_bytes: u64,
    /// Whether the kernel caches names and attributes too.
    pub kernel: bool,
    /// `None` stands for the cluster's setting `cache`.
    pub mode: Option<CacheMode>,
    /// What follows a loss of deferred work.
    pub errors: ErrorMode,
    /// Directories have no `.snap`.
    pub hides_snapshots: bool,
    /// With `cache=full`, descriptors for reading and writing use the page cache.
    pub write_through: bool,
}

impl Default for CacheOptions {
    fn default() -> Self {
        Self {
            memory_bytes: 2 * crate::core::cache::BYTES_MAX_DEFAULT as u64,
            kernel: true,
            mode: None,
            errors: ErrorMode::default(),
            hides_snapshots: false,
            write_through: false,
        }
    }
}

impl CacheOptions {
    /// Whether the option is one of these.
    fn apply(&mut self, option: &str) -> Result<bool, OptionError> {
        match option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value))) {
            ("kernel_cache", None) => self.kernel = true,
            ("nokernel_cache", None) => self.kernel = false,
            ("cache", value) => {
                let mode = value.and_then(|value| value.parse().ok());
                let wanted = "strict or full";
                self.mode =
                    Some(mode.ok_or_else(|| OptionError::Value { option: option.to_owned(), wanted })?);
            }
            ("write_through", None | Some("always")) => self.write_through = true,
            ("write_through", _) => {
                return Err(OptionError::Value {
                    option: option.to_owned(),
                    wanted: "always, or no value; nowrite_through turns it off",
                });
            }
            ("nowrite_through", None) => self.write_through = false,
            ("snapdir", None) => self.hides_snapshots = false,
            ("nosnapdir", None) => self.hides_snapshots = true,
            ("errors", Some("remount-ro")) => self.errors = ErrorMode::RemountRo,
            ("errors", Some("continue")) => self.errors = ErrorMode::Continue,
            ("errors", _) => {
                return Err(OptionError::Value {
                    option: option.to_owned(),
                    wanted: "remount-ro or continue",
                });
            }
            ("memory", value) => {
                let mib = value
                    .and_then(|value| units::mebibytes::<u64>(value).ok())
                    .filter(|mib| (64..1 << 30).contains(mib));
                let wanted = "at least 64 MiB: a number of MiB, or a size such as 1G";
                self.memory_bytes =
                    mib.ok_or_else(|| OptionError::Value { option: option.to_owned(), wanted })? << 20;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl<'a> OptionList<'a> {
    /// Takes the text after each `-o`. With `sloppy`, unknown options are warnings instead of errors.
    pub fn new(texts: impl IntoIterator<Item = &'a str>, sloppy: bool) -> Self {
        Self { options: texts.into_iter().flat_map(split).collect(), sloppy }
    }

    /// Whether it asks to change an existing mount.
    pub fn is_remount(&self) -> bool {
        self.options.contains(&"remount")
    }

    /// The option that promises durability when a call returns, if any. Only a strict mount keeps that promise.
    pub(crate) fn synchronous(&self) -> Option<&'a str> {
        let last = self.options.iter().rfind(|option| matches!(**option, "sync" | "async"));
        let sync = last.filter(|option| **option == "sync");
        sync.or_else(|| self.options.iter().find(|option| **option == "dirsync")).copied()
    }

    /// Applies the options of a new mount.
    ///
    /// # Errors
    /// The first option that is not known or has a wrong value.
    pub fn for_mount(&self, config: &mut MountConfig) -> Result<Remainder, OptionError> {
        let mut remainder = Remainder::default();
        for option in &self.options {
            if FlagChanges::is_in_mount_options(option) || !remainder.flags.apply(option) {
                self.apply(option, config, &mut remainder)?;
            }
        }
        if self.synchronous().is_some() {
            config.always_writes_through.get_or_insert(false);
        }
        if let Some(option) = self.synchronous()
            && config.cache.mode.replace(CacheMode::Strict) == Some(CacheMode::Full)
        {
            remainder
                .warnings
                .push(format!("'{option}' overrides 'cache=full': this mount uses cache=strict"));
        }
        Ok(remainder)
    }

    /// Reads the options of a remount. `current` are those that the kernel lists for the mount; mount(8) repeats them.
    ///
    /// # Errors
    /// The first option that is not known or has a wrong value.
    pub(crate) fn for_remount(&self, current: &[String]) -> Result<Remainder, OptionError> {
        let mut remainder = Remainder::default();
        let mut unused = MountConfig::new(Vec::new(), PathBuf::new(), PathBuf::new());
        for option in self.options.iter().filter(|option| **option != "remount") {
            if remainder.flags.apply(option) || current.iter().any(|other| other == option) {
                continue;
            }
            self.apply(option, &mut unused, &mut remainder)?;
            if FIXED_AT_MOUNT.contains(&option.split('=').next().unwrap_or_default()) {
                remainder
                    .warnings
                    .push(format!("a remount does not change '{option}'; unmount and mount again"));
            }
        }
        Ok(remainder)
    }

    fn apply(
        &self,
        option: &str,
        config: &mut MountConfig,
        remainder: &mut Remainder,
    ) -> Result<(), OptionError> {
        if let "write_through" | "write_through=always" | "nowrite_through" = option {
            config.always_writes_through = Some(option == "write_through=always");
        }
        if config.cache.apply(option)? {
            return Ok(());
        }
        if let Some(address) = option.strip_prefix("metrics_listen=") {
            remainder.metrics_listen = Some(address.to_owned());
            return Ok(());
        }
        if let Some(count) = option.strip_prefix("network_threads=") {
            remainder.network_threads = Some(count.to_owned());
            return Ok(());
        }
        if let "fuseblk" | "nofuseblk" = option {
            config.fuseblk = Some(option == "fuseblk");
            return Ok(());
        }
        if let "async_dio" | "noasync_dio" = option {
            config.async_dio = Some(option == "async_dio");
            return Ok(());
        }
        if let "private_names" | "noprivate_names" = option {
            config.private_names = option == "private_names";
            return Ok(());
        }
        if let Some(name) = option.strip_prefix("exclusive=").or((option == "exclusive").then_some("")) {
            config.exclusive.get_or_insert_default().name = name.to_owned();
            return Ok(());
        }
        if let Some(holder) = option.strip_prefix("holder=") {
            let wrong = || OptionError::Value { option: option.to_owned(), wanted: "'exclusive' before it" };
            config.exclusive.as_mut().ok_or_else(wrong)?.holder = holder.to_owned();
            return Ok(());
        }
        if let Some(path) = option.strip_prefix("rescue_dir=") {
            let wrong = || OptionError::Value {
                option: option.to_owned(),
                wanted: "an absolute path on a local disk",
            };
            config.rescue_dir = Some(path.starts_with('/').then(|| path.into()).ok_or_else(wrong)?);
            return Ok(());
        }
        match config.apply_one(option) {
            Err(OptionError::Unknown(_)) if self.sloppy => {
                remainder.warnings.push(format!("ignoring the unknown mount option '{option}'"));
                Ok(())
            }
            result => result,
        }
    }
}

/// Splits at commas, except within a value in double quotes such as `comment="a,b"`.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    let next = move || {
        rest = rest.trim_start_matches(',');
        let comma_from = |start: usize| rest[start..].find(',').map_or(rest.len(), |at| start + at);
        let opening = rest[..comma_from(0)].find("=\"").map(|at| at + 2);
        let closing = opening.and_then(|start| Some(start + rest[start..].find('"')?));
        let option;
        (option, rest) = rest.split_at(comma_from(closing.unwrap_or(0)));
        (!option.is_empty()).then_some(option)
    };
    std::iter::from_fn(next)
}

fn seconds(
    option: &str,
    value: Option<&str>,
    allowed: std::ops::RangeInclusive<u64>,
) -> Result<Duration, OptionError> {
    let wanted = if *allowed.start() == 0 {
        "a number of seconds from 0 (no timeout) to 86400, or a duration such as 5m"
    } else {
        "a number of seconds from 1 to 300, or a duration such as 30s"
    };
    let allowed = Duration::from_secs(*allowed.start())..=Duration::from_secs(*allowed.end());
    let value = value.and_then(|value| units::duration(value, units::SECOND).ok());
    value
        .filter(|value| allowed.contains(value))
        .ok_or_else(|| OptionError::Value { option: option.to_owned(), wanted })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> MountConfig {
        MountConfig::new(vec![], PathBuf::from("tls"), PathBuf::from("/mnt"))
    }

    #[test]
    fn options_are_applied_in_order() {
        let mut mount = config();
        mount.apply("ro,timeout=7,nosuid,_netdev,x-systemd.automount,,rw,subtree=/home").expect("all known");
        assert!(!mount.options.read_only && mount.options.no_suid);
        assert_eq!(mount.options.request_timeout, Some(Duration::from_secs(7)));
        assert_eq!(mount.subtree, "/home");
        mount.apply("timeout=0").expect("known");
        assert_eq!(mount.options.request_timeout, None);
    }

    #[test]
    fn wrong_options_are_refused_with_a_sentence() {
        for wrong in ["speed=11", "timeout", "timeout=soon", "session_timeout=0", "subtree=home", "ro=1"] {
            let error = config().apply(wrong).expect_err(wrong).to_string();
            assert!(error.contains(wrong), "{error}");
        }
    }

    #[test]
    fn values_take_units() {
        let mut mount = config();
        mount.apply("timeout=1.5m,session_timeout=2500ms,read_ahead=8M").expect("all known");
        assert_eq!(mount.options.request_timeout, Some(Duration::from_secs(90)));
        assert_eq!(
            (mount.session_timeout, mount.options.read_ahead_kib),
            (Duration::from_millis(2500), 8192)
        );
        for wrong in ["timeout=2d", "session_timeout=500ms", "read_ahead=4s"] {
            assert!(matches!(config().apply(wrong), Err(OptionError::Value { .. })), "{wrong}");
        }
    }

    #[test]
    fn options_for_other_programs_change_nothing() {
        let mut mount = config();
        let text =
            r#"default_permissions,comment=systemd.automount,comment="a,ro",user=alice,owner,X-mount.mkdir"#;
        let remainder = OptionList::new([text], false).for_mount(&mut mount);
        assert_eq!((mount.options, mount.cache), (config().options, config().cache));
        assert_eq!(remainder, Ok(Remainder::default()));
        assert_eq!(split(r#",a="b,c"#).collect::<Vec<_>>(), [r#"a="b"#, "c"]);
    }

    #[test]
    fn flags_without_a_field_are_left_for_the_kernel() {
        let mut mount = config();
        let remainder = OptionList::new(["ro,sync", "lazytime,noexec"], false).for_mount(&mut mount);
        assert!(mount.options.read_only && mount.options.no_exec);
        let flags = remainder.expect("all known").flags.applied_to(&["relatime".to_owned()]);
        assert_eq!(flags, libc::MS_SYNCHRONOUS | libc::MS_LAZYTIME | libc::MS_RELATIME);
    }

    #[test]
    fn cache_options_are_applied() {
        let cache = |text| {
            let mut config = config();
            OptionList::new([text], false).for_mount(&mut config).map(|_| config.cache)
        };
        assert_eq!(
            cache("ro"),
            Ok(CacheOptions {
                memory_bytes: 256 << 20,
                kernel: true,
                mode: None,
                errors: ErrorMode::default(),
                hides_snapshots: false,
                write_through: false,
            })
        );
        assert_eq!(
            cache("memory=1G,nokernel_cache,cache=strict,cache=Full"),
            Ok(CacheOptions {
                memory_bytes: 1 << 30,
                kernel: false,
                mode: Some(CacheMode::Full),
                errors: ErrorMode::default(),
                hides_snapshots: false,
                write_through: false,
            })
        );
        assert!(cache("memory=1").is_err_and(|error| error.to_string().contains("at least 64 MiB")));
        for wrong in ["cache", "cache=", "cache=loose"] {
            assert!(cache(wrong).is_err_and(|error| error.to_string().contains("strict or full")), "{wrong}");
        }
    }

    #[test]
    fn synchronous_mounts_are_strict() {
        for (text, mode, warnings) in [
            ("sync", CacheMode::Strict, 0),
            ("dirsync,async", CacheMode::Strict, 0),
            ("sync,cache=full", CacheMode::Strict, 1),
            ("cache=full,dirsync", CacheMode::Strict, 1),
            ("sync,cache=full,async", CacheMode::Full, 0),
        ] {
            let mut config = config();
            let remainder = OptionList::new([text], false).for_mount(&mut config).expect("all known");
            assert_eq!((config.cache.mode, remainder.warnings.len()), (Some(mode), warnings), "{text}");
        }
    }

    #[test]
    fn some_options_override_the_setting_write_through() {
        for (text, chosen) in [
            ("sync,async", None),
            ("dirsync", Some(false)),
            ("write_through", Some(false)),
            ("write_through=always,nowrite_through", Some(false)),
            ("sync,write_through=always", Some(true)),
        ] {
            let mut config = config();
            OptionList::new([text], false).for_mount(&mut config).expect("all known");
            assert_eq!(config.always_writes_through, chosen, "{text}");
        }
    }

    #[test]
    fn sloppy_ignores_unknown_options_but_not_wrong_values() {
        let read = |text, sloppy| OptionList::new([text], sloppy).for_mount(&mut config());
        assert_eq!(read("vers=4", false), Err(OptionError::Unknown("vers=4".to_owned())));
        assert!(read("vers=4", true).expect("ignored").warnings[0].contains("'vers=4'"));
        assert!(read("timeout=soon", true).is_err());
    }

    #[test]
    fn a_remount_warns_of_what_it_cannot_change() {
        let current = ["rw", "relatime", "user_id=0", "allow_other"].map(str::to_owned);
        let list = OptionList::new(["ro,remount,user_id=0,allow_other,_netdev,timeout=5"], false);
        assert!(list.is_remount());
        let Remainder { flags, warnings, .. } = list.for_remount(&current).expect("all known");
        assert_eq!(flags.applied_to(&current), libc::MS_RDONLY | libc::MS_RELATIME);
        assert!(matches!(&warnings[..], [warning] if warning.contains("'timeout=5'")), "{warnings:?}");
        assert!(OptionList::new(["remount,speed=11"], false).for_remount(&current).is_err());
    }
}
