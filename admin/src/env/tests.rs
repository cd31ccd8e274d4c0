//! The contract that the real and the simulated [`Host`] and [`Cluster`] both keep.

use super::files::{PUBLIC, PUBLIC_DIR};
use super::{Cluster, Credentials, Host};
use protocol::identity::{Authority, Limits, Role};
use std::io::ErrorKind::{AddrNotAvailable, AlreadyExists, DirectoryNotEmpty, NotFound, WouldBlock};
use std::net::SocketAddr;
use std::path::Path;

fn keeps_the_contract(host: &dyn Host, base: &Path) {
    let (dir, file, moved) = (base.join("dir"), base.join("dir/file"), base.join("moved"));
    let kind = |result: std::io::Result<()>| result.unwrap_err().kind();
    assert_eq!(kind(host.create(&file, "", PUBLIC)), NotFound);
    host.create_dir(&dir, PUBLIC_DIR).unwrap();
    host.create(&file, "\u{feff}one\r\n", PUBLIC).unwrap();
    host.create(&dir.join("a"), "two", PUBLIC).unwrap();
    assert_eq!(
        [kind(host.create(&file, "", PUBLIC)), kind(host.create_dir(&dir, PUBLIC_DIR))],
        [AlreadyExists; 2]
    );
    assert_eq!(kind(host.symlink(&dir, &file)), AlreadyExists);
    assert_eq!(
        (host.read(&file).unwrap(), host.list(&dir).unwrap()),
        ("one\n".into(), vec!["a".into(), "file".into()])
    );
    let (of_dir, of_file) = (host.stat(&dir).unwrap(), host.stat(&dir.join("a")).unwrap());
    assert!(of_dir.is_dir && !of_file.is_dir && of_file.bytes == 3 && of_dir.device == of_file.device);
    assert!(host.read(&dir).is_err() && host.list(&file).is_err() && host.canonical(&moved).is_err());
    assert_eq!(host.canonical(&dir.join(".")).unwrap(), host.canonical(&dir).unwrap());
    assert!(
        host.absolute(Path::new("x")).unwrap().is_absolute()
            && host.space(&dir).is_ok_and(|space| space.free <= space.bytes)
    );
    assert!(!host.is_mountpoint(&dir).unwrap() && !host.is_on_zabfs(&dir));

    let lock = host.lock(&file, true).unwrap();
    assert!(host.is_locked(&file) && !host.is_locked(&dir) && !host.is_locked(&moved));
    assert_eq!(
        [kind(host.lock(&file, false).map(drop)), kind(host.lock(&moved, false).map(drop))],
        [WouldBlock, NotFound]
    );
    drop(lock);
    assert!(!host.is_locked(&file));

    host.rename(&dir.join("a"), &file).unwrap();
    host.create_dir(&moved, PUBLIC_DIR).unwrap();
    assert_eq!([kind(host.remove(&dir)), kind(host.rename(&moved, &dir))], [DirectoryNotEmpty; 2]);
    host.rename(&dir, &moved).unwrap();
    assert_eq!(host.read(&moved.join("file")).unwrap(), "two");
    host.sync(&moved).and_then(|()| host.remove_tree(&moved)).unwrap();
    assert_eq!(
        [kind(host.sync(&moved)), kind(host.remove(&moved)), kind(host.remove_tree(&moved))],
        [NotFound; 3]
    );

    let (own, foreign): (SocketAddr, SocketAddr) = (([127, 0, 0, 1], 0).into(), ([192, 0, 2, 1], 0).into());
    assert!(
        host.is_own_address(own.ip()) && !host.is_own_address(foreign.ip()) && host.probe_port(own).is_ok()
    );
    assert_eq!(
        (kind(host.probe_port(foreign)), host.resolve(&foreign.into()).unwrap()),
        (AddrNotAvailable, vec![foreign])
    );
    assert_eq!(host.source_address((own.ip(), 1).into()), Some(own.ip()));
}

/// The server whose port is tested starts next, and the thread waits for it.
async fn frees_a_tested_port(host: &dyn Host, cluster: &dyn Cluster) {
    let authority = Authority::import(&host.generate_authority().unwrap()).unwrap();
    let day = std::time::Duration::from_secs(86_400);
    let issued = authority.issue(Role::Data, "data-1", 1, &Limits::default(), day).unwrap();
    let credentials =
        Credentials { authority: issued.ca_pem, certificate: issued.certificate_pem, key: issued.key_pem };
    // Below the ephemeral ports, and at an address that no other test uses.
    let listen = ([127, 0, 0, 201], 7201).into();
    host.probe_port(listen).expect("the port is free before its test");
    assert_eq!(cluster.is_reachable(&credentials, listen, &[]).await, Ok(true));
    host.probe_port(listen).expect("the port is free after its test");
}

/// The time by which certificates are signed.
pub(crate) fn real_time() -> std::time::SystemTime {
    std::time::SystemTime::now()
}

/// The number in an environment variable.
pub(crate) fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn the_real_host_keeps_the_contract() {
    keeps_the_contract(&super::linux::Linux, tempfile::tempdir().unwrap().path());
}

#[test]
fn the_simulated_host_keeps_the_contract() {
    crate::simulation::with_host(|host| keeps_the_contract(host, Path::new("/var/lib")));
}

#[tokio::test]
async fn the_real_network_frees_a_tested_port() {
    frees_a_tested_port(&super::linux::Linux, &super::quic::Quic).await;
}

#[test]
fn the_simulated_network_frees_a_tested_port() {
    crate::simulation::with_env(async |env| frees_a_tested_port(&*env.host, &*env.cluster).await);
}
