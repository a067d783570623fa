//! The hosts of a schedule file in the simulator: how its victim names resolve, and how its steps change the cables and
//! the switch between the hosts.

use hasup_chaos_schedule::link_fault::LinkFault;
use hasup_chaos_schedule::{ChaosFault, FaultTarget, PacketDirection, Schedule};

use crate::network::Link;
use crate::node::to_virtual_time;
use crate::rng::Time;

/// The hosts that `hasup chaos run` creates for a random schedule.
pub static HOSTS: [&str; 3] = ["n1", "n2", "n3"];

/// The host names that a schedule file may use.
pub static NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

/// A rule of the simulated switch that filters a host's packets. A host has at most one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SwitchRule {
    Oneway(PacketDirection),
    Loss(u8),
    Part(usize),
    /// The host exchanges packets only with the hosts in this bit set.
    Among(u32),
}

/// A simulated host of a schedule file, which holds at most one node and has a network connection.
#[derive(Debug, Clone)]
pub struct SimHost {
    /// The host's name in the schedule file.
    pub name: &'static str,
    /// The index of the node on this host, if any.
    pub node: Option<usize>,
    /// Whether the host is powered off.
    pub is_down: bool,
    /// Whether the host's network cable is pulled.
    pub is_unplugged: bool,
    rule: Option<SwitchRule>,
    /// The fixed extra delay of the host's packets, and their maximum jitter.
    slow: (Time, Time),
    /// The percentage of the host's packets that are duplicated.
    twice: u8,
    /// The host's bandwidth limit in bytes per second.
    rate: Option<u64>,
}

impl SimHost {
    /// Creates a host that has power and reaches all others.
    pub fn new(name: &'static str, node: Option<usize>) -> Self {
        Self { name, node, is_down: false, is_unplugged: false, rule: None, slow: (0, 0), twice: 0, rate: None }
    }
}

/// Returns the hosts of `file`: three, or as many as it names. Each initial member gets a node.
pub fn from_schedule(file: &Schedule) -> Vec<SimHost> {
    let told = file.to_string();
    let named = NAMES.iter().rposition(|name| told.contains(&format!(" {name}")));
    let mut nodes = 0..;
    let hosts = NAMES[..named.map_or(3, |last| 3.max(last + 1))].iter().map(|name| {
        let is_first = file.form.is_empty() || file.form.iter().any(|first| first == name);
        SimHost::new(name, if is_first { nodes.next() } else { None })
    });
    hosts.collect()
}

/// The hosts that the role names of a schedule file currently refer to.
#[derive(Debug, Clone, Copy)]
pub struct RoleHosts {
    /// The host of the active node.
    pub active: Option<usize>,
    /// The host of the Raft leader.
    pub leader: Option<usize>,
    /// The host that the latest step targeted.
    pub last: Option<usize>,
}

/// Returns the indexes of the hosts that `victim` refers to.
pub fn victims(hosts: &[SimHost], victim: &FaultTarget, roles: RoleHosts) -> Result<Vec<usize>, String> {
    let one = |host: Option<usize>, what: &str| host.map(|host| vec![host]).ok_or(format!("no host is {what} now"));
    let all = 0..hosts.len();
    let is_standby = |host: &usize| !hosts[*host].is_down && hosts[*host].node.is_some() && Some(*host) != roles.active;
    match victim {
        FaultTarget::Active => one(roles.active, "active"),
        FaultTarget::Standby => one(all.clone().find(is_standby), "a standby"),
        FaultTarget::Leader => one(roles.leader, "Raft leader"),
        FaultTarget::Last => one(roles.last, "the last victim: no step had one"),
        FaultTarget::Standbys => Ok(all.filter(is_standby).collect()),
        FaultTarget::Down => Ok(all.filter(|host| hosts[*host].is_down).collect()),
        FaultTarget::All => Ok(all.collect()),
        FaultTarget::Host(name) => one(hosts.iter().position(|host| host.name == name), name),
        FaultTarget::ZoneOf(_) => Err("the simulator gives the hosts of a schedule file no zones".to_owned()),
    }
}

/// Applies the network effects of `fault` on `host` to the cables and switch rules, which changes the result of
/// [`links`]. Other effects are ignored.
pub fn apply_network_fault(
    hosts: &mut [SimHost],
    fault: &ChaosFault,
    host: usize,
    roles: RoleHosts,
) -> Result<(), String> {
    let rule = match fault {
        ChaosFault::Boot => {
            hosts[host] = SimHost::new(hosts[host].name, hosts[host].node);
            return Ok(());
        }
        ChaosFault::Cut => {
            hosts[host].is_unplugged = true;
            return Ok(());
        }
        ChaosFault::Heal => {
            let SimHost { name, node, is_down, .. } = hosts[host];
            hosts[host] = SimHost { is_down, ..SimHost::new(name, node) };
            for other in hosts.iter_mut() {
                other.rule = match other.rule {
                    Some(SwitchRule::Part(from)) if from == host => None,
                    Some(SwitchRule::Among(heard)) => Some(SwitchRule::Among(heard | 1 << host)),
                    rule => rule,
                };
            }
            return Ok(());
        }
        ChaosFault::Wire(LinkFault::Delay(time, varies)) => {
            hosts[host].slow = (to_virtual_time(time.saturating_sub(*varies)), to_virtual_time(*varies * 2));
            return Ok(());
        }
        ChaosFault::Wire(LinkFault::Reorder(time)) => {
            hosts[host].slow = (0, to_virtual_time(*time));
            return Ok(());
        }
        ChaosFault::Wire(LinkFault::Duplicate(percent)) => {
            hosts[host].twice = *percent;
            return Ok(());
        }
        ChaosFault::Wire(LinkFault::Rate(kb)) => {
            hosts[host].rate = Some(u64::from(*kb) * 1024);
            return Ok(());
        }
        ChaosFault::Oneway(direction) => SwitchRule::Oneway(*direction),
        ChaosFault::Loss(percent) => SwitchRule::Loss(*percent),
        ChaosFault::Part(other) => {
            // In a partition between two standbys, the second must differ from the first.
            let is_pair = *other == FaultTarget::Standby;
            let others = victims(hosts, if is_pair { &FaultTarget::Standbys } else { other }, roles)?;
            let other = others.into_iter().find(|other| !is_pair || *other != host);
            SwitchRule::Part(other.ok_or("there is no host to partition from")?)
        }
        ChaosFault::Split(more) => {
            let mut among = 1 << host;
            for other in more {
                among |= victims(hosts, other, roles)?.into_iter().fold(0, |among, other| among | 1 << other);
            }
            for (_, host) in hosts.iter_mut().enumerate().filter(|(host, _)| among & 1 << host != 0) {
                host.rule = Some(SwitchRule::Among(among));
            }
            return Ok(());
        }
        ChaosFault::Ring => SwitchRule::Among(
            1 << host | 1 << ((host + 1) % hosts.len()) | 1 << ((host + hosts.len() - 1) % hosts.len()),
        ),
        _ => return Ok(()),
    };
    hosts[host].rule = Some(rule);
    Ok(())
}

/// Returns the directed link between each pair of nodes, as determined by the cables and switch rules.
pub fn links(hosts: &[SimHost]) -> Vec<(usize, usize, Link)> {
    let is_dropped = |from: usize, to: usize| {
        let (out, into) = (hosts[from].rule, hosts[to].rule);
        let is_apart = |rule: Option<SwitchRule>, other: usize| matches!(rule, Some(SwitchRule::Among(hosts)) if hosts & 1 << other == 0);
        is_apart(out, to)
            || is_apart(into, from)
            || out == Some(SwitchRule::Oneway(PacketDirection::Out))
            || into == Some(SwitchRule::Oneway(PacketDirection::In))
            || out == Some(SwitchRule::Part(to))
            || into == Some(SwitchRule::Part(from))
    };
    let passes = |host: &SimHost| match host.rule {
        Some(SwitchRule::Loss(percent)) => 100 - u64::from(percent),
        Some(SwitchRule::Oneway(_) | SwitchRule::Part(_) | SwitchRule::Among(_)) | None => 100,
    };
    let mut links = Vec::new();
    for (from, near) in hosts.iter().enumerate() {
        for (to, far) in hosts.iter().enumerate().filter(|(to, _)| *to != from) {
            let (Some(sender), Some(receiver)) = (near.node, far.node) else { continue };
            let link = Link {
                is_cut: near.is_unplugged || far.is_unplugged || is_dropped(from, to),
                extra: near.slow.0 + far.slow.0,
                jitter: near.slow.1 + far.slow.1,
                loss: 1_000 - passes(near) * passes(far) / 10,
                duplication: 10 * u64::from(near.twice.max(far.twice)),
                rate: near.rate.into_iter().chain(far.rate).min(),
                ..Link::default()
            };
            links.push((sender, receiver, link));
        }
    }
    links
}
