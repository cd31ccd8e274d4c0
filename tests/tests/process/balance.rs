//! The balancer moves replicas of a cluster that is in use, and its overrides are dropped again.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Status};
use serde_json::Value;

use crate::Row;
use crate::load::Load;
use crate::maintenance::{verify_files, write_files, zabfs};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] =
    &[("balance::the_fullest_of_six_data_servers_gets_its_share_and_no_more", (200, 300), balance_and_clear)];

const HEAL_LIMIT: Duration = Duration::from_secs(120);
const SERVERS: u32 = 6;
/// 32 groups of three.
const REPLICAS: u32 = 96;
const FILES: u64 = 40;

fn balance(cluster: &Cluster, words: &str) -> anyhow::Result<Value> {
    let arguments: Vec<&str> =
        ["data", "balance", "--json"].into_iter().chain(words.split_whitespace()).collect();
    let said = zabfs(cluster, &arguments, HEAL_LIMIT)?.success();
    let said = said.with_context(|| format!("zabfs data balance {words}"))?;
    serde_json::from_str(&said).with_context(|| format!("understand {said:?}"))
}

fn moves(report: &Value) -> usize {
    report["pools"][0]["moves"].as_array().map_or(0, Vec::len)
}

/// How many groups each server has, once none has one that it should not have, and they are as `wanted`: what was ordered
/// begins a moment later.
fn settled(
    cluster: &Cluster,
    wanted: impl Fn(&BTreeMap<u32, u32>) -> bool,
) -> anyhow::Result<BTreeMap<u32, u32>> {
    let what = "every replica to be where it should be";
    let groups = |status: &Status| status.data.iter().map(|server| (server.id, server.groups)).collect();
    let status = cluster.wait_status(what, HEAL_LIMIT, |status| {
        status.missing(3, SERVERS as usize)?;
        let groups: BTreeMap<u32, u32> = groups(status);
        if groups.values().sum::<u32>() == REPLICAS && wanted(&groups) {
            Ok(())
        } else {
            Err(format!("{groups:?}"))
        }
    })?;
    Ok(groups(&status))
}

fn fullest(groups: &BTreeMap<u32, u32>) -> u32 {
    groups.values().copied().max().unwrap_or_default()
}

fn balance_and_clear(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: SERVERS, ..Options::default() })?;
    let mnt = scene.mount(&cluster, "mnt")?;
    write_files(&mnt, FILES)?;
    let load = Load::start(&mnt, &scene.scratch("load")?, scene.seed())?;
    load.wait_for_files(3, Duration::from_secs(60))?;
    let before = settled(&cluster, |_| true)?;
    // A group more than the share of 16 is 6 %.
    ensure!(fullest(&before) > 17, "there is something to do: {before:?}");

    let planned = balance(&cluster, "--dry-run")?;
    ensure!(
        moves(&planned) > 0 && settled(&cluster, |_| true)? == before,
        "a dry run moves nothing: {planned}"
    );
    // How many moves it takes depends on the order in which the servers have registered.
    let bound = moves(&planned).div_ceil(2).min(2);
    let first = balance(&cluster, &format!("--max-moves {bound}"))?;
    ensure!(moves(&first) == bound, "the bound holds: {first}");
    settled(&cluster, |groups| *groups != before)?;
    let rest = balance(&cluster, "")?;
    ensure!(moves(&rest) + bound == moves(&planned), "the rest moves: {rest}");
    let balanced = settled(&cluster, |groups| fullest(groups) <= 17)?;
    let spread: u32 = before.iter().map(|(id, groups)| groups.saturating_sub(balanced[id])).sum();
    ensure!(moves(&planned) <= 2 * spread as usize, "{} replicas moved for {spread}", moves(&planned));
    let again = balance(&cluster, "")?;
    ensure!(moves(&again) == 0, "nothing is left to do: {again}");
    let shown = cluster.wait_status("the leader to answer", HEAL_LIMIT, |status| {
        status.balance.as_ref().map(drop).ok_or_else(|| "a follower did".to_owned())
    })?;
    let shown = shown.balance.context("the leader knows the balance")?;
    ensure!(shown.shares.fullest <= 1063 && shown.overrides > 0 && !shown.auto, "{shown:?}");
    println!("{before:?} became {balanced:?} by {} moves", moves(&planned));
    load.wait_for_progress(Duration::from_secs(30))?;
    load.check().map_err(|error| cluster.with_logs(error))?;

    let cleared = balance(&cluster, "--clear")?;
    ensure!(cleared["overrides"] == 0, "{cleared}");
    settled(&cluster, |groups| *groups == before).context("every group is back where CRUSH wants it")?;
    ensure!(balance(&cluster, "--auto on")?["auto"] == true, "the leader balances by itself");
    cluster.wait_status("the leader to balance by itself", HEAL_LIMIT, |status| {
        let fullest = status.data.iter().map(|server| server.groups).max().unwrap_or_default();
        let copies: u32 = status.data.iter().map(|server| server.groups).sum();
        status.clean()?;
        if fullest <= 17 && copies == REPLICAS { Ok(()) } else { Err(format!("{:?}", status.data)) }
    })?;
    balance(&cluster, "--auto off")?;
    let finished = load.finish()?;
    finished.verify()?;
    let fresh = scene.mount(&cluster, "fresh")?;
    verify_files(&fresh, FILES)
}
