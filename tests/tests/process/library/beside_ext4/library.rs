//! The calls through the library.

use std::ffi::OsStr;
use std::time::{Duration, UNIX_EPOCH};

use fs_client::client::{Client, Credentials, Dir, File, Metadata, OpenOptions, SetAttributes};

use super::Outcome;
use super::calls::{Call, SLOTS, Step, described, digest};

pub(super) struct Library {
    client: Client,
    files: [Option<File>; SLOTS],
    directories: [Option<Dir>; SLOTS],
}

/// An error number.
struct Failed(i32);

impl From<fs_client::client::Error> for Failed {
    fn from(error: fs_client::client::Error) -> Self {
        Self(error.errno())
    }
}

fn shown(found: Metadata) -> String {
    let kind = if found.is_dir() {
        'd'
    } else if found.is_symlink() {
        'l'
    } else {
        '-'
    };
    let modified = found.modified().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    described(
        kind,
        found.permissions(),
        (found.uid(), found.gid()),
        (found.nlink().into(), found.size()),
        modified,
    )
}

fn sorted(names: impl IntoIterator<Item = impl AsRef<OsStr>>) -> String {
    let mut names: Vec<_> =
        names.into_iter().map(|name| name.as_ref().to_string_lossy().into_owned()).collect();
    names.sort();
    names.join(" ")
}

fn options(flags: i32, mode: u32) -> OpenOptions {
    let (has, access) = (|flag: i32| flags & flag != 0, flags & libc::O_ACCMODE);
    let options =
        OpenOptions::new().read(access != libc::O_WRONLY).write(access != libc::O_RDONLY).mode(mode);
    options
        .create(has(libc::O_CREAT))
        .create_new(has(libc::O_EXCL))
        .truncate(has(libc::O_TRUNC))
        .follow_symlink(!has(libc::O_NOFOLLOW))
}

impl Library {
    pub(super) fn new(client: Client) -> Self {
        Self { client, files: Default::default(), directories: Default::default() }
    }

    pub(super) async fn call(&mut self, Step { user, base, call }: &Step) -> Outcome {
        let credentials =
            Credentials::new(user.uid, user.gid).groups(user.groups.iter().copied()).umask(user.umask);
        let base = base
            .and_then(|slot| self.directories[slot].as_ref())
            .unwrap_or(&self.client)
            .with_credentials(credentials);
        self.run(&base, call).await.map_err(|failed| failed.0)
    }

    fn file(&self, slot: usize) -> Result<&File, Failed> {
        self.files[slot].as_ref().ok_or(Failed(libc::EBADF))
    }

    async fn run(&mut self, base: &Dir, call: &Call) -> Result<String, Failed> {
        let changes = SetAttributes::new();
        match call {
            Call::Open { slot, path, flags, mode } => {
                self.files[*slot] = Some(base.open(path, options(*flags, *mode)).await?)
            }
            Call::OpenUnnamed { slot, path, mode } => {
                self.files[*slot] = Some(base.create_unnamed(path, *mode).await?)
            }
            Call::OpenDirectory { slot, path } => self.directories[*slot] = Some(base.open_dir(path).await?),
            Call::Mkdir(path, mode) => base.create_dir_with_mode(path, *mode).await?,
            Call::Symlink { target, path } => base.symlink(target, path).await?,
            Call::ReadLink(path) => return Ok(base.read_link(path).await?.to_string_lossy().into_owned()),
            Call::Link(from, to) => base.hard_link(from, to).await?,
            Call::Rename(from, to, mode) => base.rename_with(from, base, to, *mode).await?,
            Call::Unlink(path) => base.remove_file(path).await?,
            Call::Rmdir(path) => base.remove_dir(path).await?,
            Call::List(path) => {
                let (mut listing, mut names) = (base.read_dir(path).await?, Vec::new());
                while let Some(entry) = listing.next_entry().await? {
                    names.push(entry.file_name().to_owned());
                }
                return Ok(sorted(names));
            }
            Call::Stat { path, follows: true } => return Ok(shown(base.metadata(path).await?)),
            Call::Stat { path, follows: false } => return Ok(shown(base.symlink_metadata(path).await?)),
            Call::Chmod(path, mode) => base.set_attributes(path, changes.permissions(*mode)).await?,
            Call::Chown { path, uid, gid, follows } => {
                let changes = gid
                    .iter()
                    .fold(uid.iter().fold(changes, |changes, uid| changes.uid(*uid)), |changes, gid| {
                        changes.gid(*gid)
                    });
                if *follows {
                    base.set_attributes(path, changes).await?
                } else {
                    base.set_symlink_attributes(path, changes).await?
                }
            }
            Call::SetTimes(path, None) => base.set_attributes(path, changes.touch()).await?,
            Call::SetTimes(path, Some(second)) => {
                let time = UNIX_EPOCH + Duration::from_secs(*second);
                base.set_attributes(path, changes.accessed(time).modified(time)).await?;
            }
            Call::GetXattr(path, name) => return Ok(format!("{:?}", base.xattr(path, name).await?)),
            Call::SetXattr(path, name, value, mode) => {
                base.set_xattr(path, name, value.clone(), *mode).await?
            }
            Call::RemoveXattr(path, name) => base.remove_xattr(path, name).await?,
            Call::ListXattrs(path) => return Ok(sorted(base.list_xattrs(path).await?)),
            Call::Read { slot, offset, length } => {
                return Ok(digest(&self.file(*slot)?.read_at(*offset, *length).await?));
            }
            Call::Write { slot, offset: Some(offset), length, byte } => {
                self.file(*slot)?.write_at(*offset, vec![*byte; *length]).await?
            }
            Call::Write { slot, offset: None, length, byte } => {
                self.file(*slot)?.append(vec![*byte; *length]).await?
            }
            Call::Truncate { slot, size } => self.file(*slot)?.set_len(*size).await?,
            Call::Punch { slot, offset, length } => self.file(*slot)?.punch_hole(*offset, *length).await?,
            Call::Copy { slot, offset, from, length } => {
                return Ok(self
                    .file(*slot)?
                    .copy_from(*offset, self.file(*from)?, 0, *length)
                    .await?
                    .to_string());
            }
            Call::Fstat { slot } => return Ok(shown(self.file(*slot)?.metadata().await?)),
            Call::LinkOpen { slot, path } => self.file(*slot)?.link(base, path).await?,
        }
        Ok(String::new())
    }
}
