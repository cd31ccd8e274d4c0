//! The `zabfs` command.

mod access_command;
mod address;
mod admin_client;
mod allocator;
mod balance_command;
mod bench_command;
mod chart;
mod client_arguments;
mod cluster_file;
mod cold;
mod config_command;
mod coordination_command;
mod crush_command;
mod daemon;
mod dashboard_command;
mod data_command;
mod data_server_command;
mod dev_command;
mod doctor_command;
mod events_command;
mod file_system;
mod flag_values;
mod fs_command;
mod fsck_command;
mod gateway_command;
mod health;
mod help;
mod http;
mod init_command;
mod logging;
mod lost_command;
mod machine;
mod maintenance_command;
mod manual_command;
#[cfg(test)]
mod manual_tests;
mod metadata_backup_command;
mod metadata_command;
mod metadata_server_command;
mod metadata_stat_command;
mod metrics_flags;
mod mount_command;
mod mount_helper;
mod mounts;
mod network_flags;
mod output_path;
mod pool_command;
mod procedure;
mod progress;
mod recovery_command;
mod runtime;
mod sampler;
mod scrub_command;
mod serve;
mod silent_mounts;
mod snapshot_command;
mod status_command;
mod status_probe;
mod systemd;
mod table;
mod top_command;
mod tree_command;
mod umount_helper;
mod upgrade_command;
mod znode_command;
mod znode_session;
mod zookeeper_command;
mod zookeeper_flags;

use bench_command::BenchCommand;
use clap::{Parser, Subcommand};
use config_command::ConfigCommand;
use coordination_command::{
    ElectCommand, InotifyCommand, LockCommand, LocksCommand, TxnCommand, WatchCommand,
};
use crush_command::CrushCommand;
use data_command::DataCommand;
use data_server_command::DataServerCommand;
use dev_command::DevCommand;
use fsck_command::FsckCommand;
use init_command::{CertCommand, InitCommand};
use metadata_command::MetadataCommand;
use metadata_server_command::MetadataServerCommand;
use mount_command::MountCommand;
use mounts::{ResumeCommand, UmountCommand};
use pool_command::PoolCommand;
use protocol::text::escape_message;
use recovery_command::RecoveryCommand;
use scrub_command::ScrubCommand;
use status_command::StatusCommand;
use std::process::ExitCode;
use znode_command::ZnodeCommand;
use zookeeper_command::ZooKeeperCommand;

/// A distributed filesystem.
#[derive(Debug, Parser)]
#[command(name = "zabfs", version = help::VERSION.as_str(), help_template = help::template())]
struct Cli {
    #[command(flatten)]
    logging: logging::Options,
    /// Save power: let idle processors sleep although requests come often. Small ones take two to four times as long then
    #[arg(long, global = true, env = "ZABFS_SAVE_POWER", hide_short_help = true)]
    save_power: bool,
    #[command(flatten)]
    network: network_flags::NetworkFlags,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make a cluster on this machine, start its servers, and print a token with which other machines join
    Bootstrap(machine::BootstrapCommand),
    /// Add this machine to a cluster, as a server or a client; or renew its certificates after they have expired
    Join(machine::JoinCommand),
    /// Take this machine out of its cluster: move its data to the others, and revoke its certificates
    ///
    /// It is refused if the other machines cannot hold all replicas, or would have no quorum. It can be run again.
    Leave(machine::LeaveCommand),
    /// This machine's disks: list, add, replace, remove
    #[command(subcommand)]
    Disk(machine::DiskCommand),
    /// Machines: list, remove, set-address, rebuild, restore
    #[command(subcommand)]
    Machine(machine::MachineCommand),
    /// The cluster as a whole: stop
    #[command(subcommand)]
    Cluster(machine::ClusterCommand),
    /// Show what has happened, and when: elections, failures, evictions, repairs and changed settings
    Events(events_command::EventsCommand),
    /// Run the servers of a machine that has joined, and renew its certificates, until SIGTERM or SIGINT
    Serve(serve::ServeCommand),
    /// Tokens with which machines join: create, list, delete
    #[command(subcommand)]
    Token(access_command::TokenCommand),
    /// Sessions of clients: list, evict
    #[command(subcommand)]
    Session(access_command::SessionCommand),
    /// Placement maps: test and change them offline, get and set a cluster's
    #[command(subcommand)]
    Crush(CrushCommand),
    /// For a setup by hand, instead of 'bootstrap': make a cluster's authority and certificates
    Init(InitCommand),
    /// Certificates: issue, list, revoke
    #[command(subcommand)]
    Cert(CertCommand),
    /// Run a metadata server
    MetadataServer(MetadataServerCommand),
    /// Run a data server
    DataServer(DataServerCommand),
    /// Run a whole cluster and a mount of it in one process
    Dev(DevCommand),
    /// Mount a cluster; returns when the mount is ready and goes on in the background
    Mount(MountCommand),
    /// Take a mount away, after everything written through it is on stable storage
    Umount(UmountCommand),
    /// Let a mount take changes again that has stopped after losing deferred work
    ///
    /// Look first at what was lost: 'zabfs status' names the directory with the list and the saved files.
    Resume(ResumeCommand),
    /// Deferred work that a mount could not commit, and has saved on this machine: list, restore, delete
    #[command(subcommand)]
    Rescue(mounts::RescueCommand),
    /// Files without a mount: ls, cat, put, get, rm, mkdir, mv, stat
    ///
    /// These need neither FUSE nor root. Paths in the cluster begin at its root, and calls are made as this process's user.
    #[command(subcommand)]
    Fs(fs_command::FsCommand),
    /// Serve directories as S3 buckets, until SIGTERM or SIGINT; manage access keys
    S3(gateway_command::S3Command),
    /// Serve files as network block devices, until SIGTERM or SIGINT
    Nbd(gateway_command::NbdCommand),
    /// Show servers, roles, revision, placement groups and space
    Status(StatusCommand),
    /// Serve a read-only web page that shows the cluster
    Dashboard(dashboard_command::DashboardCommand),
    /// Show the busiest clients, operations and files
    Top(top_command::TopCommand),
    /// Check this host and its way to the cluster, and name the cure for each finding
    Doctor(doctor_command::DoctorCommand),
    /// Hosts that may be down without their data being copied elsewhere: on, off, list
    #[command(subcommand)]
    Maintenance(maintenance_command::MaintenanceCommand),
    /// Rolling upgrades: status, finish
    #[command(subcommand)]
    Upgrade(upgrade_command::UpgradeCommand),
    /// Cluster settings: list, get, set, reset
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Snapshots and backups: create, list, delete, schedule, diff, usage, restore, send, receive, mirror
    #[command(subcommand)]
    Snapshot(snapshot_command::SnapshotCommand),
    /// Hard limits on the bytes and inodes of a directory tree: set, get, list, remove
    ///
    /// PATH is a directory on a mount of this machine, or a path from the root of the file system.
    #[command(subcommand)]
    Quota(tree_command::QuotaCommand),
    /// Deleted and replaced files: list, restore, size, empty
    ///
    /// 'zabfs config set trash 7d' switches the trash on. PATH is the path that a file had: on a mount of this machine, or
    /// from the root of the file system. Users other than root see what they could read.
    #[command(subcommand)]
    Trash(tree_command::TrashCommand),
    /// Check the filesystem, and repair it, while it is used
    Fsck(FsckCommand),
    /// Metadata servers: list, add, promote, remove, replace; backup and restore
    #[command(subcommand)]
    Metadata(MetadataCommand),
    /// Measure parts of a running cluster
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Data servers: list, take out, empty, remove
    #[command(subcommand)]
    Data(DataCommand),
    /// Pools: list, show, create, change, remove
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Recovery after servers came or went
    #[command(subcommand)]
    Recovery(RecoveryCommand),
    /// Comparing and reading all copies of the data
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Znodes: list, read, change and watch them
    ///
    /// Paths are those that ZooKeeper clients see: / is the exported directory. ACLs do not restrict these commands.
    #[command(subcommand)]
    Znode(ZnodeCommand),
    /// ZooKeeper's protocol: export a directory, import an ensemble's znodes
    #[command(subcommand)]
    Zookeeper(ZooKeeperCommand),
    /// Run a command under a named lock, as flock(1) does
    ///
    /// ZABFS_TOKEN has the fencing token. If the lock is lost, the command is stopped and the exit status is 75.
    Lock(LockCommand),
    /// Run a command as the leader of an election; without one, print the leader's value
    ///
    /// ZABFS_TOKEN has the fencing token. If the leadership is lost, the command is stopped and the exit status is 75.
    Elect(ElectCommand),
    /// Queues: run a command on a record
    #[command(subcommand)]
    Queue(coordination_command::QueueCommand),
    /// List the holders and waiters of named, flock and fcntl locks
    Locks(LocksCommand),
    /// Print the changes at and below a path
    Watch(WatchCommand),
    /// Check and change several files, all or none
    Txn(TxnCommand),
    /// Make inotify on this machine report what other machines change below a directory, until it is stopped
    Inotify(InotifyCommand),
    /// Print the completion script for a shell
    Completions(manual_command::CompletionsCommand),
    /// Write the man pages into a directory
    ManPages(manual_command::ManPagesCommand),
}

impl Command {
    /// Whether it goes on when its output is closed.
    fn serves(&self) -> bool {
        matches!(
            self,
            Command::MetadataServer(_) | Command::DataServer(_) | Command::Dev(_) | Command::Mount(_)
        ) || matches!(
            self,
            Command::Bootstrap(_)
                | Command::Join(_)
                | Command::Serve(_)
                | Command::Dashboard(_)
                | Command::Nbd(_)
        ) || matches!(self, Command::S3(command) if command.serves())
    }
}

/// `zabfs … | head` ends as other tools do, by SIGPIPE, instead of with a message about a broken pipe.
fn end_quietly_when_nobody_reads() {
    #[allow(unsafe_code, reason = "signal(2) has no safe wrapper in our dependencies")]
    // SAFETY: sets the default action, before any thread is started; no handler of ours is involved.
    let _ = unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

fn main() -> ExitCode {
    if let Some(watched) = fs_client::fuse::watchdog::run_if_invoked() {
        return exit_code(watched.map(|()| ExitCode::SUCCESS).map_err(Into::into));
    }
    if mount_helper::is_invoked() {
        return exit_code(mount_helper::run());
    }
    if umount_helper::is_invoked() {
        return umount_helper::run();
    }
    let cli = Cli::parse();
    // These close their sessions first.
    if !cli.command.serves() && !matches!(cli.command, Command::Fs(_) | Command::Snapshot(_)) {
        end_quietly_when_nobody_reads();
    }
    cli.logging.install();
    if cli.command.serves() {
        allocator::purge_periodically();
    }
    if cli.save_power {
        protocol::transport::let_processors_sleep();
    }
    if let Err(error) = cli.network.apply() {
        return exit_code(Err(error));
    }
    let result = match cli.command {
        Command::Bootstrap(command) => command.run(),
        Command::Join(command) => command.run(),
        Command::Leave(command) => command.run(),
        Command::Disk(command) => command.run(),
        Command::Machine(command) => command.run(),
        Command::Cluster(command) => command.run(),
        Command::Events(command) => command.run(),
        Command::Serve(command) => command.run(),
        Command::Token(command) => command.run(),
        Command::Session(command) => command.run(),
        Command::Crush(command) => command.run(),
        Command::Init(command) => command.run(),
        Command::Cert(command) => command.run(),
        Command::MetadataServer(command) => command.run(),
        Command::DataServer(command) => command.run(),
        Command::Dev(command) => command.run(),
        Command::Mount(command) => return mount_helper::exit_code(command.run()),
        Command::Umount(command) => command.run(),
        Command::Resume(command) => command.run(),
        Command::Rescue(command) => command.run(),
        Command::Fs(command) => command.run(),
        Command::S3(command) => command.run(),
        Command::Nbd(command) => command.run(),
        Command::Queue(command) => command.run(),
        Command::Status(command) => command.run(),
        Command::Dashboard(command) => command.run(),
        Command::Top(command) => command.run(),
        Command::Doctor(command) => command.run(),
        Command::Maintenance(command) => command.run(),
        Command::Upgrade(command) => command.run(),
        Command::Config(command) => command.run(),
        Command::Snapshot(command) => command.run(),
        Command::Quota(command) => command.run(),
        Command::Trash(command) => command.run(),
        Command::Fsck(command) => command.run(),
        Command::Metadata(command) => command.run(),
        Command::Bench(command) => command.run(),
        Command::Data(command) => command.run(),
        Command::Pool(command) => command.run(),
        Command::Recovery(command) => command.run(),
        Command::Scrub(command) => command.run(),
        Command::Znode(command) => command.run(),
        Command::Zookeeper(command) => command.run(),
        Command::Lock(command) => command.run(),
        Command::Elect(command) => command.run(),
        Command::Locks(command) => command.run(),
        Command::Watch(command) => command.run(),
        Command::Txn(command) => command.run(),
        Command::Inotify(command) => command.run(),
        Command::Completions(command) => command.run(),
        Command::ManPages(command) => command.run(),
    };
    exit_code(result)
}

fn exit_code(result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let priority = if logging::is_journal() { "<3>" } else { "" };
        eprintln!("{priority}zabfs: {}", escape_message(&format!("{error:#}")));
        ExitCode::FAILURE
    })
}
