//! I11: once a path leads from who went on alone to a node of a life of the cluster that has ended by that, this node soon serves nobody any more,
//! and one that begins with such a path never takes writes. So of two that went on apart, both stop when they hear each other, and one when only others
//! hear both (L26).

use std::collections::VecDeque;

use crate::node::span;
use crate::rng::{SECOND, Time};
use crate::world::World;

/// Each node that hears is asked and told once a second, over up to three others, and PostgreSQL is fenced then.
const HEARD_WITHIN: Time = 5 * SECOND;

/// Looks which nodes a path leads to from a life that has ended their own: also those whose daemon is not there yet, which pass nothing on.
pub fn look(world: &mut World) {
    let count = world.nodes.len();
    let runs = |node: usize| world.runs_well(node);
    let life = |node: usize| world.lives[world.nodes[node].life].generation;
    let mut reached = vec![false; count];
    for begin in (0..count).filter(|node| runs(*node)) {
        let mut seen = vec![false; count];
        let mut next = VecDeque::from([begin]);
        seen[begin] = true;
        while let Some(node) = next.pop_front() {
            // others pass on one life of a number: of two that went on apart and meet through them alone, the other one stops
            let is_direct = world.passes_well(begin, node);
            reached[node] |= life(begin) > life(node) || (is_direct && life(begin).ends(life(node)));
            if !runs(node) {
                continue;
            }
            let may_hear = |other: usize| runs(other) || world.nodes[other].daemon.is_none();
            let is_next = |other: &usize| !seen[*other] && may_hear(*other) && world.passes_well(node, *other);
            let found: Vec<usize> = (0..count).filter(is_next).collect();
            found.iter().for_each(|other| seen[*other] = true);
            next.extend(found);
        }
    }
    let now = world.now;
    for (host, is_reached) in world.nodes.iter_mut().zip(reached) {
        // an outsider's epoch may be overruled, so I13 judges such runs
        let is_reached = is_reached && !world.outsiders.exist;
        host.reached_since = host.reached_since.filter(|_| is_reached).or(is_reached.then_some(now));
    }
}

/// Checks a node that serves a client.
pub fn check(world: &mut World, node: usize) {
    let Some(since) = world.nodes[node].reached_since else { return };
    let began = world.nodes[node].daemon.as_ref().map(|daemon| daemon.started_at);
    let has_run = began.is_some_and(|began| span(world.local(node).since(began)) > HEARD_WITHIN);
    if has_run && world.now > since + HEARD_WITHIN {
        let what = format!(
            "node {} takes writes, and could have heard for {:.1} s that the cluster goes on without it",
            node + 1,
            (world.now - since) as f64 / 1e9
        );
        world.break_rule("I11", what);
    }
}

/// Checks a node that is told to promote: one that has just begun asks its silent members first. Who went on alone has none, and soon hears.
pub fn check_promotion(world: &mut World, node: usize) {
    let Some(since) = world.nodes[node].reached_since else { return };
    let host = &world.nodes[node];
    let has_begun_since = host.daemon.as_ref().is_some_and(|daemon| daemon.started_at > host.clock.at(since));
    if has_begun_since && world.raft.newest().members.len() > 1 {
        let what = format!("node {} began when the cluster had gone on without it, and takes writes", node + 1);
        world.break_rule("I11", what);
    }
}
