//! What works on a local disk because looking up and opening are one step, or because the kernel keeps the inode.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("local::a_replaced_file_is_never_missing", (60, 300), replaced),
    ("local::idioms_of_scripts_work", (60, 60), idioms),
];

fn replaced(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let other = scene.mount(&cluster, "other")?;
    fs::create_dir(mnt.join("d"))?;
    fs::write(mnt.join("d/f"), "0")?;
    symlink("0", mnt.join("d/link"))?;
    let until = Instant::now() + Duration::from_secs(scene.sizes(4, 8, 120));
    let looks = thread::scope(|scope| {
        let looking = [&mnt, &other].into_iter().flat_map(|mount| {
            [stat, open_and_read, open_and_read, read_link].map(|look| {
                scope.spawn(move || -> anyhow::Result<u64> {
                    let mut looks = 0;
                    while Instant::now() < until {
                        look(&mount.join("d"))
                            .with_context(|| format!("look {looks} at {}", mount.display()))?;
                        looks += 1;
                    }
                    Ok(looks)
                })
            })
        });
        let looking: Vec<_> = looking.collect();
        let mut replaced = 0_u64;
        while Instant::now() < until {
            replaced += 1;
            fs::write(mnt.join("d/t"), replaced.to_string())?;
            fs::rename(mnt.join("d/t"), mnt.join("d/f"))?;
            symlink(replaced.to_string(), mnt.join("d/t"))?;
            fs::rename(mnt.join("d/t"), mnt.join("d/link"))?;
        }
        println!("replaced {replaced} times");
        looking
            .into_iter()
            .map(|thread| thread.join().expect("it does not panic"))
            .sum::<anyhow::Result<u64>>()
    })?;
    println!("{looks} looks");
    cluster.umount(&mnt)
}

fn stat(dir: &Path) -> anyhow::Result<()> {
    fs::metadata(dir.join("f")).context("stat")?;
    Ok(())
}

fn open_and_read(dir: &Path) -> anyhow::Result<()> {
    let mut file = File::open(dir.join("f")).context("open")?;
    let mut text = String::new();
    file.read_to_string(&mut text).context("read")?;
    ensure!(!text.is_empty(), "it is empty");
    Ok(())
}

fn read_link(dir: &Path) -> anyhow::Result<()> {
    fs::symlink_metadata(dir.join("link")).context("lstat")?;
    ensure!(fs::read_link(dir.join("link")).context("readlink")? != Path::new(""), "it is empty");
    Ok(())
}

/// Each is a habit of programs that many people use.
fn idioms(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let inside = |script: &str| {
        scene.bash(50, &format!("cd '{}'\n{script}", mnt.display())).context(script.to_owned())
    };
    inside(
        "mkfifo p; exec 3<>p; rm p; echo hi >&3; test \"$(head -n 1 <&3)\" = hi; stat -L /proc/self/fd/3",
    )?;
    inside("mkdir d; cd d; rmdir ../d; test $(stat -c %h .) = 0")?;
    // As `xz -dc FILE >> OUT` does over blocks of zeros.
    inside(
        "printf start > sparse
         python3 - <<'END'
import fcntl, os
file = os.open('sparse', os.O_WRONLY | os.O_APPEND)
fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_APPEND)
os.lseek(file, 100000, os.SEEK_SET)
os.write(file, b'end')
END
         test $(stat -c %s sparse) = 100003",
    )?;
    inside(
        "head -c 100000 /dev/urandom > x; head -c 90000 /dev/urandom > y; cp x y; cp y x; test $(stat -c %b x) -gt 150",
    )?;
    cluster.umount(&mnt)
}
