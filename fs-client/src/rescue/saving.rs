//! Writing remains to the local disk. All of it blocks.

use super::manifest::Manifest;
use super::remains::Remains;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The user's state directory, and the one for when that cannot be written.
pub(super) fn default_directories() -> Vec<PathBuf> {
    let user = crate::os::own_ids().0;
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
    let state = if user == 0 { Some("/var/lib".into()) } else { state };
    state
        .map(|state| state.join("zabfs-rescue"))
        .into_iter()
        .chain([format!("/var/tmp/zabfs-rescue-{user}").into()])
        .collect()
}

/// Another user could exchange what is in a directory of theirs.
pub(super) fn check_owner(directory: &Path) -> io::Result<()> {
    match [0, crate::os::own_ids().0].contains(&std::fs::symlink_metadata(directory)?.uid()) {
        true => Ok(()),
        false => Err(io::Error::other("it belongs to another user")),
    }
}

/// Makes something in `parent` under `name`, or under the first free name with a number after it.
fn make_new(parent: &Path, name: &str, make: impl Fn(&Path) -> io::Result<()>) -> io::Result<PathBuf> {
    private().recursive(true).create(parent)?;
    check_owner(parent)?;
    let mut places =
        (0..).map(|count| parent.join(if count == 0 { name.to_owned() } else { format!("{name}.{count}") }));
    loop {
        let place = places.next().expect("there is no last");
        match make(&place) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => return made.map(|()| place),
        }
    }
}

/// Deletes a directory of saved work, and the links to it.
pub(super) fn delete(place: &Path) -> io::Result<()> {
    std::fs::remove_dir_all(place)?;
    for entry in default_directories()
        .iter()
        .filter(|parent| check_owner(parent).is_ok())
        .flat_map(std::fs::read_dir)
        .flatten()
        .flatten()
    {
        if entry.path().read_link().is_ok_and(|target| target == place) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn directory_name(mountpoint: &str) -> String {
    let seconds = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let mountpoint: String = mountpoint.trim_matches(['/', '(', ')']).chars().map(plain).take(128).collect();
    format!("{mountpoint}-{seconds}")
}

fn private() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

fn create(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), |parent| private().recursive(true).create(parent))?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Makes a new directory in `parent`, and returns it once everything in it is on stable storage.
pub(super) fn save(remains: &Remains, parent: &Path, manifest: Manifest) -> io::Result<PathBuf> {
    let (name, defaults) = (directory_name(&manifest.mountpoint), default_directories());
    let place = make_new(parent, &name, |place| private().create(place))?;
    if !defaults.iter().any(|default| default == parent) {
        // Commands look only there.
        let _ = defaults
            .iter()
            .any(|default| make_new(default, &name, |link| std::os::unix::fs::symlink(&place, link)).is_ok());
    }
    fill(remains, &place, manifest).inspect_err(|_| drop(delete(&place))).map(|()| place)
}

fn fill(remains: &Remains, place: &Path, mut manifest: Manifest) -> io::Result<()> {
    manifest.write(place)?;
    let mut saved = Vec::new();
    for remnant in &remains.files {
        let path = remains.path(&remnant.place);
        let names = path.split(|byte| *byte == b'/').filter(|name| ![&b""[..], b".", b".."].contains(name));
        let mirrored =
            names.fold(PathBuf::from(remnant.folder()), |path, name| path.join(OsStr::from_bytes(name)));
        // The path may be too long here, or another file's.
        let numbered = Path::new(remnant.folder()).join(format!("inode-{}", remnant.inode));
        let (file, name) = match create(&place.join(&mirrored)) {
            Ok(file) => (file, mirrored),
            Err(_) => (create(&place.join(&numbered))?, numbered),
        };
        remnant.runs.iter().try_for_each(|(offset, run)| file.write_all_at(run, *offset))?;
        file.set_len(remnant.size)?;
        saved.push(name.into_os_string().into_encoded_bytes());
    }
    let mut list = create(&place.join("changes.txt"))?;
    list.write_all(remains.list(&saved).as_bytes())?;
    rustix::fs::syncfs(list)?;
    manifest.work = Some(remains.work(&saved));
    manifest.write(place)
}
