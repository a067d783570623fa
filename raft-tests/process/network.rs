//! A test network of Linux network namespaces, in which links can be taken down and packets dropped.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use raft_tests::program::hasup_binary;

use crate::node::TestNode;

/// Four simulated machines, each a network namespace, connected by a bridge. The namespaces are deleted on drop.
pub(crate) struct TestNetwork {
    names: Vec<String>,
    /// The second octet of the machines' addresses, `10.<number>.0.<machine>`.
    number: u8,
}

impl TestNetwork {
    /// Creates a test network. `number` must be unique among the networks of this process.
    pub(crate) fn new(number: u8) -> Self {
        let (id, net) = (std::process::id(), number);
        let mut names = vec![format!("hasup-test-{id}-{net}")];
        let switch = &names[0];
        run_shell(&format!(
            "ip netns add {switch}; ip -n {switch} link add br0 type bridge; ip -n {switch} link set br0 up"
        ));
        for number in 1..=4 {
            let (own, switch) = (format!("hasup-test-{id}-{net}-{number}"), &names[0]);
            run_shell(&format!(
                "ip netns add {own}; ip -n {own} link set lo up
                ip -n {switch} link add p{number} type veth peer name eth0 netns {own}
                ip -n {switch} link set p{number} master br0; ip -n {switch} link set p{number} up
                ip -n {own} addr add 10.{net}.0.{number}/24 dev eth0; ip -n {own} link set eth0 up"
            ));
            names.push(own);
        }
        Self { names, number: net }
    }

    /// Assigns `node`, which must not be running yet, to machine `number`.
    pub(crate) fn attach(&self, node: &mut TestNode, number: usize) {
        node.program = self.write_wrapper(node.folder.path(), number);
        node.host = self.host(number);
    }

    /// Assigns `node` to machine `number` with an address of its own, which ends in `octet`. The nodes of one machine
    /// reach each other whatever happens to its link.
    pub(crate) fn attach_beside_others(&self, node: &mut TestNode, number: usize, octet: usize) {
        self.attach(node, number);
        node.host = self.host(octet);
        run_shell(&format!("ip -n {} addr replace {}/24 dev eth0", self.names[number], node.host));
    }

    /// Cuts or restores the link between `machines`. A thread on the bridge still reaches each of them.
    pub(crate) fn set_isolated(&self, machines: [usize; 2], is_isolated: bool) {
        let state = if is_isolated { "on" } else { "off" };
        for number in machines {
            run_shell(&format!("ip -n {} link set p{number} type bridge_slave isolated {state}", self.names[0]));
        }
    }

    /// Returns the address of machine `number`.
    pub(crate) fn host(&self, number: usize) -> String {
        format!("10.{}.0.{number}", self.number)
    }

    /// Moves this thread, and the threads and processes that it starts, to the bridge, where they reach all machines.
    pub(crate) fn enter(&self) {
        let (switch, host) = (&self.names[0], self.host(254));
        run_shell(&format!("ip -n {switch} addr add {host}/24 dev br0; ip -n {switch} link set lo up"));
        setns(fs::File::open(format!("/run/netns/{switch}")).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    }

    /// Writes a script to `dir` that runs hasup on machine `number`, and returns its path.
    pub(crate) fn write_wrapper(&self, dir: &Path, number: usize) -> PathBuf {
        let wrapper = dir.join("hasup");
        let script = format!(
            "#!/bin/sh\nexec nsenter --net=/run/netns/{} {} \"$@\"\n",
            self.names[number],
            hasup_binary().display()
        );
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        wrapper
    }

    /// Takes down the network link of machine `number`.
    pub(crate) fn disconnect(&self, number: usize) {
        run_shell(&format!("ip -n {} link set p{number} down", self.names[0]));
    }

    /// Brings the network link of machine `number` back up.
    pub(crate) fn reconnect(&self, number: usize) {
        run_shell(&format!("ip -n {} link set p{number} up", self.names[0]));
    }

    /// Drops the packets of machine `number` in direction `way` (`in` or `out`): those from or to machine `other`, or
    /// all if it is `None`.
    pub(crate) fn drop_packets(&self, number: usize, way: &str, other: Option<usize>) {
        let (hook, end, port) =
            if way == "in" { ("input", "saddr", "iifname") } else { ("output", "daddr", "oifname") };
        let whose = other.map(|other| format!("ip {end} 10.{}.0.{other} ", self.number)).unwrap_or_default();
        let table = format!(
            "add table inet dropped; table inet dropped {{
            chain {way}coming {{ type filter hook {hook} priority 0; {port} \"lo\" accept; {whose}drop; }}
            }}\n"
        );
        run_shell(&format!("nsenter --net=/run/netns/{} nft '{table}'", self.names[number]));
    }

    /// Stops dropping the packets of machine `number`.
    pub(crate) fn pass_packets(&self, number: usize) {
        run_shell(&format!("nsenter --net=/run/netns/{} nft delete table inet dropped", self.names[number]));
    }

    /// Firewalls machine `number` so that it accepts TCP connections only on `port`, and cannot open any itself.
    pub(crate) fn allow_only_port(&self, number: usize, port: u16) {
        let table = format!(
            "add table inet one_path; delete table inet one_path; table inet one_path {{
            chain incoming {{ type filter hook input priority 0; policy drop; iifname \"lo\" accept; tcp dport {port} accept; }}
            chain outgoing {{ type filter hook output priority 0; policy drop; oifname \"lo\" accept; tcp sport {port} accept; }}
            }}\n"
        );
        run_shell(&format!("nsenter --net=/run/netns/{} nft '{table}'", self.names[number]));
    }

    /// Removes the firewall that restricts machine `number` to a single port.
    pub(crate) fn allow_all_ports(&self, number: usize) {
        self.run_on_machine(number, "nft delete table inet one_path");
    }

    /// Runs the shell script `script` on machine `number`, and returns its standard output.
    pub(crate) fn run_on_machine(&self, number: usize, script: &str) -> String {
        let place = format!("--net=/run/netns/{}", self.names[number]);
        let done = Command::new("nsenter").args([&place, "sh", "-ec", script]).output().unwrap();
        assert!(done.status.success(), "{script}: {done:?}");
        String::from_utf8(done.stdout).unwrap()
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        for name in &self.names {
            let _gone = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

fn run_shell(script: &str) {
    let done = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(done.status.success(), "{script}: {done:?}");
}

/// An nftables rule that drops UDP datagrams to the peer ports of test nodes. It is removed on drop.
pub(crate) struct UdpFirewall(String);

impl UdpFirewall {
    pub(crate) fn block<const N: usize>(nodes: [&TestNode; N]) -> Self {
        let ports = nodes.map(|node| node.peer_address().rsplit_once(':').unwrap().1.to_owned()).join(", ");
        let table = format!("hasup_test_{}_{}", std::process::id(), nodes[0].ports[0]);
        let drops = format!("chain drops {{ type filter hook input priority 0; udp dport {{ {ports} }} drop; }}");
        nft(&format!("table inet {table} {{ {drops}\n}}"));
        Self(table)
    }
}

impl Drop for UdpFirewall {
    fn drop(&mut self) {
        nft(&format!("delete table inet {}", self.0));
    }
}

pub(crate) fn nft(rules: &str) {
    assert!(Command::new("nft").arg(rules).status().unwrap().success(), "{rules}");
}
