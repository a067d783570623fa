//! The model of the network: one link for each direction between two nodes, which faults can cut, delay or make lossy.

use crate::rng::{MS, Rng, SECOND, Time};

/// The WAL size of a small commit, in bytes.
const COMMIT_BYTES: u64 = 300;

/// The state of one direction of the network connection between two simulated nodes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// Whether the link drops all packets.
    pub is_cut: bool,
    /// The time since which a firewall drops the peer connections that are opened in this direction.
    pub refused_since: Option<Time>,
    /// Whether a firewall drops the heartbeat datagrams.
    pub drops_datagrams: bool,
    /// The delay of a long distance, which no repair ends.
    pub latency: Time,
    /// Additional delay.
    pub extra: Time,
    /// The maximum random delay in addition to `extra`.
    pub jitter: Time,
    /// The packet loss rate, in thousandths.
    pub loss: u64,
    /// The packet duplication rate in thousandths, in addition to the few packets that are always duplicated.
    pub duplication: u64,
    /// The WAL bandwidth in bytes per second, if it is limited.
    pub rate: Option<u64>,
}

/// The links between all simulated nodes. It knows neither the packets' contents nor whether the nodes have power.
#[derive(Debug, Clone)]
pub struct SimNetwork {
    /// The links, indexed as `links[from][to]`.
    links: Vec<Vec<Link>>,
}

impl SimNetwork {
    /// Creates a fault-free network of `count` nodes.
    pub fn new(count: usize) -> Self {
        Self { links: vec![vec![Link::default(); count]; count] }
    }

    /// Adds a node whose links are copies of those of node `like`.
    pub fn join(&mut self, like: usize) {
        for links in &mut self.links {
            let link = links[like];
            links.push(link);
        }
        let links = self.links[like].clone();
        self.links.push(links);
    }

    /// Returns the link from one node to another.
    pub fn link(&self, from: usize, to: usize) -> &Link {
        &self.links[from][to]
    }

    /// Returns a mutable reference to the link from one node to another.
    pub fn link_mut(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.links[from][to]
    }

    /// Returns a mutable iterator over all links.
    pub fn links_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.links.iter_mut().flatten()
    }

    /// Applies `change` to the links between `node` and every other node, in both directions.
    pub fn change_links_of(&mut self, node: usize, change: impl Fn(&mut Link)) {
        for peer in (0..self.links.len()).filter(|peer| *peer != node) {
            change(&mut self.links[node][peer]);
            change(&mut self.links[peer][node]);
        }
    }

    /// Ends all network faults.
    pub fn repair(&mut self) {
        self.links_mut().for_each(|link| *link = Link { latency: link.latency, ..Link::default() });
    }

    /// Decides at random whether the next packet on the link is lost.
    pub fn is_lost(&self, rng: &mut Rng, from: usize, to: usize) -> bool {
        rng.chance(self.links[from][to].loss)
    }

    /// Returns a random latency for one packet on the link.
    pub fn delay(&self, rng: &mut Rng, from: usize, to: usize) -> Time {
        let Link { latency, extra, jitter, .. } = self.links[from][to];
        let base = rng.micros(100, 800);
        let spike = if rng.chance(10) { rng.millis(1, 60) } else { 0 };
        let jitter = if jitter > 0 { rng.between(0, jitter) } else { 0 };
        base + spike + latency + extra + jitter
    }

    /// Returns a random latency for a TCP message, including the retransmission of a lost packet.
    pub fn tcp_delay(&self, rng: &mut Rng, from: usize, to: usize) -> Time {
        let again = if self.is_lost(rng, from, to) { rng.between(200 * MS, 400 * MS) } else { 0 };
        self.delay(rng, from, to) + again
    }

    /// Returns the minimum time that the link needs to transfer the WAL of `commits` commits.
    pub fn wal_delay(&self, from: usize, to: usize, commits: u64) -> Time {
        let bytes = commits * COMMIT_BYTES;
        self.links[from][to].rate.map_or(0, |rate| bytes * SECOND / rate)
    }
}
