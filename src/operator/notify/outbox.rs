//! The outbox: the open problems, the queue of notifications, and each receiver's position in that queue.
//!
//! A message is sealed before it is sent, and acknowledged afterwards. A sender that dies in between is replaced by one
//! that sends the same notifications under the same id.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hasup_base::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::message::Message;
use crate::tracker::{Finding, Observation, Severity, text_key};

/// The limits of the queue and of the open problems. With texts of the maximum size, both still fit into one record of
/// the store.
pub const QUEUE_MAX: usize = 100;
pub const OPEN_MAX: usize = 50;
/// The number of open problems from which only critical ones are added.
const OPEN_WARNINGS_MAX: usize = 40;
/// The time after which a critical problem's changed text is sent. It doubles with each change.
const FIRST_UPDATE_DELAY_MS: u64 = 60_000;
/// The maximum size of a message's notifications as JSON. Teams has the lowest limit, 28 KB with its card's markup.
const MESSAGE_BYTES_MAX: usize = 12_000;

/// The kind of event that a notification reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotificationKind {
    /// A node has become active.
    ActiveNode,
    /// A problem has lasted.
    Problem,
    /// A problem has risen from a warning to critical, or a critical one has another cause.
    Escalated,
    /// A problem is gone.
    Resolved,
    /// An operator tests the receiver.
    Test,
    /// The writes have moved to this site, or away from it. Since 0.24.0.
    WritingSite,
}

/// One event for operators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// An id that is the same for all receivers and in all repetitions.
    pub id: String,
    pub kind: NotificationKind,
    pub severity: Severity,
    /// The time of the event, in Unix milliseconds.
    pub at_ms: u64,
    pub text: String,
    /// The id of the notification that opened the problem, if this one is about a problem.
    pub problem: Option<String>,
}

/// A problem that has been reported, but not its resolution.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenProblem {
    /// The notification that opened the problem, with the highest severity since.
    pub opened: Notification,
    /// The nodes that see the problem.
    reporters: BTreeSet<NodeId>,
    /// How often the problem has been escalated.
    escalations: u32,
}

impl OpenProblem {
    /// Returns whether `finding` is worse, or is critical and has for some time had other words, such as new advice.
    fn is_escalated_by(&self, finding: &Finding, reporter: &Reporter) -> bool {
        let delay_ms = FIRST_UPDATE_DELAY_MS.saturating_mul(2u64.saturating_pow(self.escalations));
        let letters = |text: &str| {
            // A problem that an earlier release has opened lacks this ending.
            let cause = text.rsplit_once(". Procedure: `").map_or(text, |(cause, _)| cause);
            cause.chars().filter(|it| it.is_alphabetic()).collect::<String>()
        };
        // Nodes word a problem differently, so only one may update it.
        let speaker = self.reporters.iter().find(|node| reporter.members.get(node) == Some(&true));
        finding.severity > self.opened.severity
            || finding.severity == Severity::Critical
                && speaker == Some(&reporter.node)
                && reporter.now_ms.saturating_sub(self.opened.at_ms) >= delay_ms
                && letters(&finding.text) != letters(&self.opened.text)
    }
}

/// A receiver's position in the queue, as numbers of notifications since the outbox was created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Position {
    /// The first notification that is neither delivered nor lost.
    next: u64,
    /// The end of the sealed message, if there is one.
    sealed_end: Option<u64>,
    /// The number of notifications that were lost since the last delivery.
    lost: u64,
    /// The time of the last delivery, in Unix milliseconds.
    delivered_at_ms: Option<u64>,
}

/// The node that changes an outbox, and what it knows.
#[derive(Debug, Clone)]
pub struct Reporter {
    pub node: NodeId,
    /// A text that differs between clusters and between their recoveries, and so makes ids unique.
    pub id_salt: String,
    pub now_ms: u64,
    /// All members, and whether this node reaches each.
    pub members: BTreeMap<NodeId, bool>,
    /// Whether a member runs a release that derives a problem's key from its text. New problems then get such keys.
    pub has_older_members: bool,
    /// The end of the notification that opens a problem, such as the running operations. It is no part of the problem.
    pub circumstances: String,
}

/// Derives an id of 128 bits from `parts`.
pub fn derive_id(parts: &[&str]) -> String {
    blake3::hash(parts.join("\0").as_bytes()).to_hex()[..32].to_owned()
}

/// The open problems and the queue of notifications. Every change is idempotent, so it can be repeated after a timeout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outbox {
    /// The number of notifications that have left the queue.
    first: u64,
    queue: VecDeque<Notification>,
    open: BTreeMap<String, OpenProblem>,
    /// The position of each receiver, by its id.
    positions: BTreeMap<String, Position>,
}

impl Outbox {
    fn end(&self) -> u64 {
        self.first + self.queue.len() as u64
    }

    /// Makes `ids` the receivers. A new one gets only later notifications. Without any, the problems are forgotten.
    pub fn set_receivers(&mut self, ids: &BTreeSet<String>) {
        self.positions.retain(|id, _| ids.contains(id));
        if self.positions.is_empty() {
            self.open.clear();
        }
        let next = self.end();
        for id in ids {
            self.positions.entry(id.clone()).or_insert_with(|| Position { next, ..Position::default() });
        }
        self.drop_delivered();
    }

    fn drop_delivered(&mut self) {
        let needed = self.positions.values().map(|position| position.next).min().unwrap_or(self.end());
        while self.first < needed && self.queue.pop_front().is_some() {
            self.first += 1;
        }
    }

    /// Appends a notification, unless it is queued already. A full queue loses its oldest.
    pub fn push(&mut self, notification: Notification) {
        if self.queue.iter().any(|queued| queued.id == notification.id) {
            return;
        }
        self.queue.push_back(notification);
        if self.queue.len() > QUEUE_MAX {
            for position in self.positions.values_mut().filter(|position| position.next == self.first) {
                (position.next, position.lost, position.sealed_end) = (position.next + 1, position.lost + 1, None);
            }
        }
        self.drop_delivered();
    }

    /// Opens the problems that `reporter` sees, and resolves those that no reachable node sees any more.
    ///
    /// A problem that only an unreachable node has reported stays open, as nothing is known about it.
    pub fn report(&mut self, reporter: &Reporter, seen: &Observation) {
        for (key, finding) in &seen.lasting {
            // A problem that was opened before or during an upgrade keeps its key, and so its id.
            let open_key = std::iter::once(key.clone()).chain(finding.aliases()).find(|it| self.open.contains_key(it));
            let new_key = || if reporter.has_older_members { text_key(&finding.text) } else { key.clone() };
            self.report_problem(reporter, &open_key.unwrap_or_else(new_key), finding);
        }

        let findings = seen.lasting.iter().chain(&seen.pending);
        let keys: BTreeSet<String> = findings.flat_map(|(key, it)| it.aliases().chain([key.clone()])).collect();
        let mut resolved = Vec::new();
        self.open.retain(|key, problem| {
            let is_seen = keys.contains(key);
            problem.reporters.retain(|node| reporter.members.contains_key(node));
            let has_withdrawn = !is_seen && seen.is_complete && problem.reporters.remove(&reporter.node);
            let is_reachable = |node: &NodeId| reporter.members.get(node) == Some(&true);
            if is_seen && !problem.reporters.iter().any(is_reachable) {
                problem.reporters.insert(reporter.node);
            }
            let is_gone = problem.reporters.is_empty() || has_withdrawn && !problem.reporters.iter().any(is_reachable);
            resolved.extend(is_gone.then(|| follow_up(problem, NotificationKind::Resolved, reporter)));
            !is_gone
        });
        resolved.into_iter().for_each(|notification| self.push(notification));
    }

    fn report_problem(&mut self, reporter: &Reporter, key: &str, finding: &Finding) {
        if let Some(problem) = self.open.get_mut(key) {
            problem.reporters.insert(reporter.node);
            if problem.is_escalated_by(finding, reporter) {
                problem.escalations += 1;
                (problem.opened.severity, problem.opened.text) = (finding.severity, finding.text.clone());
                let escalated = follow_up(problem, NotificationKind::Escalated, reporter);
                self.push(escalated);
            }
        } else if self.open.len() < if finding.severity == Severity::Critical { OPEN_MAX } else { OPEN_WARNINGS_MAX } {
            let id = derive_id(&[&reporter.id_salt, key, &self.end().to_string(), &reporter.now_ms.to_string()]);
            let opened = Notification {
                id: id.clone(),
                kind: NotificationKind::Problem,
                severity: finding.severity,
                at_ms: reporter.now_ms,
                text: finding.text.clone(),
                problem: Some(id),
            };
            let text = Finding::new(finding.severity, &format!("{}{}", finding.text, reporter.circumstances)).text;
            self.push(Notification { text, ..opened.clone() });
            self.open.insert(key.to_owned(), OpenProblem { opened, reporters: [reporter.node].into(), escalations: 0 });
        }
    }

    /// Returns the notifications that opened the problems which are still open.
    pub fn open_problems(&self) -> impl Iterator<Item = &Notification> {
        self.open.values().map(|problem| &problem.opened)
    }

    /// Returns the notifications that some receiver has not got.
    pub fn queued(&self) -> impl Iterator<Item = &Notification> {
        self.queue.iter()
    }

    /// Returns the notifications that `receiver` has not got, oldest first.
    pub fn pending(&self, receiver: &str) -> impl Iterator<Item = &Notification> {
        let next = self.positions.get(receiver).map_or(self.end(), |position| position.next);
        self.queue.iter().skip(usize::try_from(next.saturating_sub(self.first)).unwrap_or(usize::MAX))
    }

    /// Returns the time of the last delivery to `receiver`, in Unix milliseconds.
    pub fn delivered_at_ms(&self, receiver: &str) -> Option<u64> {
        self.positions.get(receiver)?.delivered_at_ms
    }

    /// Fixes the contents of the next message to `receiver`, unless they are fixed already.
    pub fn seal(&mut self, receiver: &str) {
        let mut bytes = 0;
        let fits = |notification: &&Notification| {
            bytes += serde_json::to_vec(notification).map_or(0, |json| json.len());
            bytes <= MESSAGE_BYTES_MAX
        };
        let count = self.pending(receiver).take_while(fits).count() as u64;
        if let Some(position) = self.positions.get_mut(receiver).filter(|_| count > 0) {
            position.sealed_end.get_or_insert(position.next + count);
        }
    }

    /// Returns the sealed message to `receiver`, from the cluster with the given name.
    pub fn sealed_message(&self, receiver: &str, cluster: &str) -> Option<Message> {
        let position = self.positions.get(receiver)?;
        let count = usize::try_from(position.sealed_end?.saturating_sub(position.next)).ok()?;
        let notifications: Vec<Notification> = self.pending(receiver).take(count).cloned().collect();
        Some(Message {
            id: derive_id(&[receiver, &notifications.first()?.id, &notifications.last()?.id]),
            cluster: cluster.to_owned(),
            notifications,
            open: self.open_problems().cloned().collect(),
            lost: position.lost,
        })
    }

    /// Records that `message` was delivered at the given time, or with `None`, that it was given up.
    pub fn acknowledge(&mut self, receiver: &str, message: &Message, delivered_at_ms: Option<u64>) {
        // A former leader may acknowledge late.
        if self.sealed_message(receiver, &message.cluster).is_none_or(|sealed| sealed.id != message.id) {
            return;
        }
        if let Some(position) = self.positions.get_mut(receiver) {
            let count = message.notifications.len() as u64;
            *position = Position {
                next: position.next + count,
                sealed_end: None,
                lost: if delivered_at_ms.is_some() { 0 } else { position.lost + count },
                delivered_at_ms: delivered_at_ms.or(position.delivered_at_ms),
            };
        }
        self.drop_delivered();
    }
}

fn follow_up(problem: &OpenProblem, kind: NotificationKind, reporter: &Reporter) -> Notification {
    let OpenProblem { opened, escalations, .. } = problem;
    let step = if kind == NotificationKind::Resolved { "resolved".to_owned() } else { escalations.to_string() };
    Notification { id: derive_id(&[&opened.id, &step]), kind, at_ms: reporter.now_ms, ..opened.clone() }
}

#[cfg(test)]
mod tests;
