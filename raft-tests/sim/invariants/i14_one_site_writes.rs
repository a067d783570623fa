//! The checks of I14, on a pair of sites (L38).
//!
//! They are stricter than the guarantee: a forced promotion or a recovery exempts only the primaries on different sides
//! of it, so that every later site switchover must again lose nothing. A resume exempts none.

use hasup_ha::record::MemberKind;
use hasup_ha::site::SitePhase;

use super::i09_one_node_serves::THAW_TOLERANCE;
use super::i10_writes_resume::health_problem;
use crate::world::World;

/// Returns whether the primary `later` must have all commits of the primary `earlier`, which is at the other site.
fn succeeds(world: &World, later: usize, earlier: usize) -> bool {
    let site = |instance: usize| world.epochs[world.instances[instance].cluster_epoch].site;
    site(later) != site(earlier)
        && world.are_on_one_branch(later, earlier)
        && world.tenure_of(later).term > world.tenure_of(earlier).term
}

/// Checks that a new primary has every write that the other site has acknowledged before it handed over.
pub fn check_promotion(world: &mut World, instance: usize) {
    let new = &world.instances[instance];
    let is_lost = |former: &usize| {
        let it = &world.instances[*former];
        succeeds(world, instance, *former) && it.has_commits() && !new.start.holds(*former, it.acknowledged)
    };
    if let Some(lost) = (0..instance).find(is_lost) {
        let lost = &world.instances[lost];
        let what = format!(
            "node {} was promoted without the writes up to {} that node {} of the other site had acknowledged",
            new.node + 1,
            lost.acknowledged,
            lost.node + 1
        );
        world.report_violation("I14", what);
    }
}

/// Checks that a site acknowledges no write after the other has taken over. As in I2, a machine that resumes from a
/// freeze may still acknowledge a write that the other site has.
pub fn check_acknowledged(world: &mut World, node: usize, instance: usize, lsn: u64) {
    let host = &world.nodes[node];
    let may_be_late = host.has_unreliable_clock || world.now < host.thawed_at + THAW_TOLERANCE;
    let is_rival = |other: &usize| {
        succeeds(world, *other, instance) && !(may_be_late && world.instances[*other].start.holds(instance, lsn))
    };
    if let Some(rival) = (0..world.instances.len()).find(is_rival) {
        let rival = world.instances[rival].node + 1;
        let what = format!("node {} acknowledged {lsn} after node {rival} of the other site was promoted", node + 1);
        world.report_violation("I14", what);
    }
}

/// Returns why the pair has not settled with `writer` as the writing site, or `None` if every data node of both sites
/// follows its primary.
pub fn convergence_problem(world: &mut World, writer: usize) -> Option<String> {
    let (own, other) = (world.site_state(writer)?, world.site_state(1 - writer)?);
    let is_writing = own.phase == SitePhase::Writing && !own.receives && own.forced_over.is_none();
    if !is_writing || !other.follows_writer() || own.term != other.term {
        return Some(format!("site {writer} has {own:?}, and the other {other:?}"));
    }

    for site in [writer, 1 - writer] {
        world.enter_site(site);
        if let Some(problem) = health_problem(world) {
            return Some(format!("at site {site}, {problem}"));
        }
    }

    let primary = &world.nodes[assigned_node(world, writer)?].pg;
    let follows = |node: &usize| {
        let pg = &world.nodes[*node].pg;
        let has_history = pg.wal.last() == Some(primary.instance) && pg.wal.is_prefix_of(&primary.wal);
        world.nodes[*node].kind != MemberKind::Data || (has_history && pg.receiver.is_some())
    };
    let stray = world.nodes_at(1 - writer).into_iter().find(|node| !follows(node))?;
    Some(format!("node {} does not follow the primary of site {writer}", stray + 1))
}

fn assigned_node(world: &World, site: usize) -> Option<usize> {
    let (life, assignment) = world.assignment_at(site)?;
    Some(world.index_in(life, assignment.node))
}

/// Checks at the end of a run that every acknowledged write is in the database of the site `writer` or in salvage.
/// Returns whether any is only in salvage.
pub fn check_no_write_is_lost(world: &mut World, writer: usize) -> bool {
    let (Some(pair), Some(primary)) = (&world.pair, assigned_node(world, writer)) else { return false };
    let database = &world.nodes[primary].pg.wal;
    let is_salvaged = |instance: usize, lsn: u64| {
        pair.salvage.iter().any(|salvage| lsn > salvage.fork && salvage.wal.holds(instance, lsn))
    };

    let instances = world.instances.iter().enumerate().skip(pair.instances_before_recovery.max(1));
    let missing: Vec<(usize, u64)> = instances
        .flat_map(|(instance, it)| (it.start.end() + 2..=it.acknowledged).map(move |lsn| (instance, lsn)))
        .filter(|(instance, lsn)| !database.holds(*instance, *lsn))
        .collect();
    if let Some((instance, lsn)) = missing.iter().find(|(instance, lsn)| !is_salvaged(*instance, *lsn)) {
        let it = &world.instances[*instance];
        let what = format!(
            "the write {lsn} that node {} acknowledged on timeline {} is neither in the database nor in salvage",
            it.node + 1,
            it.timeline
        );
        world.report_violation("I14", what);
    }
    !missing.is_empty()
}
