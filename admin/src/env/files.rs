//! Durable changes of files, on any [`Host`]. Each may be repeated after an interruption.

use super::{Credentials, Host};
use crate::error::{Context as _, Result};
use protocol::text::escape_path;
use serde::Serialize;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Modes of files and directories, before the umask.
pub(crate) const PUBLIC: u32 = 0o666;
pub(crate) const SECRET: u32 = 0o600;
pub(crate) const PUBLIC_DIR: u32 = 0o777;
pub(crate) const SECRET_DIR: u32 = 0o700;

/// Treats one kind of error as success.
pub(crate) fn tolerate(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl dyn Host + '_ {
    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.stat(path).is_ok()
    }

    /// The text of a JSON file that people edit. Lines that begin with `#` or `//` are left empty.
    pub(crate) fn read_json(&self, path: &Path) -> io::Result<String> {
        let is_comment = |line: &str| ["#", "//"].iter().any(|start| line.trim_start().starts_with(start));
        Ok(Vec::from_iter(self.read(path)?.lines().map(|line| if is_comment(line) { "" } else { line }))
            .join("\n"))
    }

    /// Makes a directory and its missing ancestors.
    pub(crate) fn create_dirs(&self, dir: &Path, mode: u32) -> Result {
        let missing = Vec::from_iter(
            dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !self.exists(dir)),
        );
        let create = |dir: &Path| tolerate(ErrorKind::AlreadyExists, self.create_dir(dir, mode));
        // An interrupted run may have made a directory, and not have synced its name.
        let sync = |dir: &Path| tolerate(ErrorKind::PermissionDenied, self.sync(parent(dir)));
        let deepest = dir.ancestors().nth(missing.len()).filter(|dir| dir.parent().is_some());
        let made = deepest.map_or(Ok(()), sync).and_then(|()| {
            missing.into_iter().rev().try_for_each(|dir| create(dir).and_then(|()| sync(dir)))
        });
        made.context(format_args!("cannot make {}", escape_path(dir)))
    }

    /// Replaces a file atomically.
    pub(crate) fn replace(&self, path: &Path, text: &str, mode: u32) -> Result {
        let draft = path.with_added_extension("new");
        let write = || {
            // One that a crash has left could have another mode, or be a link.
            tolerate(ErrorKind::NotFound, self.remove(&draft))?;
            self.create(&draft, text, mode)?;
            self.sync(&draft)?;
            self.rename(&draft, path)?;
            self.sync(parent(path))
        };
        write().context(format_args!("cannot write {}", escape_path(path)))
    }

    pub(crate) fn replace_json(&self, path: &Path, value: &impl Serialize) -> Result {
        self.replace(path, &(serde_json::to_string_pretty(value)? + "\n"), PUBLIC)
    }

    /// Renames a file or directory, if it exists.
    pub(crate) fn relocate(&self, from: &Path, to: &Path) -> Result {
        let moved = if self.exists(from) { self.rename(from, to) } else { Ok(()) };
        let sync = |path| tolerate(ErrorKind::NotFound, self.sync(parent(path)));
        moved
            .and_then(|()| sync(to))
            .and_then(|()| sync(from))
            .context(format_args!("cannot rename {}", escape_path(from)))
    }

    /// Removes a file, or a directory with its contents, if it exists.
    pub(crate) fn delete(&self, path: &Path) -> Result {
        let removed = match self.stat(path) {
            Ok(found) if found.is_dir => self.remove_tree(path),
            _ => self.remove(path),
        };
        let synced = tolerate(ErrorKind::NotFound, removed).and_then(|()| self.sync(parent(path)));
        tolerate(ErrorKind::NotFound, synced).context(format_args!("cannot remove {}", escape_path(path)))
    }

    pub(crate) fn credentials(&self, tls: &Path) -> Result<Credentials> {
        let read = |name| {
            self.read(&tls.join(name)).context(format_args!("cannot read {}", escape_path(&tls.join(name))))
        };
        Ok(Credentials { authority: read("ca.pem")?, certificate: read("cert.pem")?, key: read("key.pem")? })
    }

    /// Writes an identity directory. The certificate comes last, since it marks the directory as complete.
    pub(crate) fn install(&self, tls: &Path, credentials: &Credentials) -> Result {
        credentials.identity()?;
        self.create_dirs(tls, SECRET_DIR)?;
        self.replace(&tls.join("ca.pem"), &credentials.authority, 0o644)?;
        self.replace(&tls.join("key.pem"), &credentials.key, SECRET)?;
        self.replace(&tls.join("cert.pem"), &credentials.certificate, 0o644)
    }
}
