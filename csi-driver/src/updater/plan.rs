//! Which pods the updater changes next. Pure: it follows from the pods alone.

use std::collections::BTreeMap;

/// A server pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) is_outdated: bool,
    pub(super) is_deleting: bool,
    /// Its containers that run and have passed their startup probe.
    pub(super) running: Share,
    /// Its containers that wait for a start or a restart. One that replays its journal counts in neither.
    pub(super) stopped: Share,
    /// Its last `zabfs recovery check` has passed.
    pub(super) is_ready: bool,
}

/// How many of a pod's containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Share {
    #[default]
    None,
    Some,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerStep {
    /// Every server is up to date and ready.
    Done,
    Wait,
    /// Deletes the pod with this index, which is down already.
    Replace(usize),
    /// Deletes it if a new `zabfs recovery check` passes.
    ReplaceAfterCheck(usize),
}

/// `servers` is by index, with `None` for a pod that does not exist.
pub(super) fn next_server_step(servers: &[Option<Server>]) -> ServerStep {
    let live = |server: &Option<Server>| server.filter(|server| !server.is_deleting);
    let others_run = |index| {
        let mut others = servers.iter().enumerate().filter(|(other, _)| *other != index);
        others.all(|(_, server)| live(server).is_some_and(|server| server.running == Share::All))
    };
    let outdated = || {
        let all = servers.iter().enumerate().rev();
        all.filter_map(|(index, server)| Some((index, live(server).filter(|server| server.is_outdated)?)))
    };
    // The new template may be what repairs it.
    let is_down = |(index, server): &(usize, Server)| match server.stopped {
        Share::All => true,
        Share::Some => others_run(*index),
        Share::None => false,
    };
    if let Some((index, _)) = outdated().find(is_down) {
        return ServerStep::Replace(index);
    }
    match servers.iter().all(|server| live(server).is_some_and(|server| server.is_ready)) {
        true => outdated().next().map_or(ServerStep::Done, |(index, _)| ServerStep::ReplaceAfterCheck(index)),
        false => ServerStep::Wait,
    }
}

/// A scheduled pod of the mounters' DaemonSet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Mounter {
    pub(super) node: String,
    /// The generation of its template.
    pub(super) generation: u64,
    pub(super) is_deleting: bool,
    /// Its readiness gate is closed. The DaemonSet deletes its predecessor when it becomes ready.
    pub(super) is_gated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MounterStep {
    /// Takes the pod with this index out of the DaemonSet.
    Retire(usize),
    OpenGate(usize),
}

/// A gate opens only for a pod that is alone on its node.
pub(super) fn next_mounter_steps(mounters: &[Mounter]) -> Vec<MounterStep> {
    let mut nodes = BTreeMap::<&str, Vec<usize>>::new();
    for (index, mounter) in mounters.iter().enumerate() {
        nodes.entry(&mounter.node).or_default().push(index);
    }
    let mut steps = Vec::new();
    for mut pods in nodes.into_values() {
        pods.sort_by_key(|index| (!mounters[*index].is_deleting, mounters[*index].generation));
        let newest = pods.pop().expect("a node is listed for its pods");
        if pods.is_empty() && mounters[newest].is_gated {
            steps.push(MounterStep::OpenGate(newest));
        }
        steps.extend(pods.into_iter().map(MounterStep::Retire));
    }
    steps
}
