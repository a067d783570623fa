//! A message, which groups notifications for one receiver, and its text for people.

use hasup_base::types::escape::escape_line;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::outbox::{Notification, NotificationKind, derive_id};
use crate::tracker::{Severity, headline, truncate};

/// The number of earlier problems that a message lists as still open.
const LISTED_OPEN_MAX: usize = 10;
const SUBJECT_BYTES_MAX: usize = 200;

/// The notifications that go to a receiver in one mail or request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// An id that is the same in all repetitions.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    pub notifications: Vec<Notification>,
    /// The problems that are open at the time of sending.
    pub open: Vec<Notification>,
    /// The number of earlier notifications that this receiver will never get.
    pub lost: u64,
}

/// Formats Unix milliseconds as in RFC 3339, in UTC and to the second.
pub(crate) fn format_time(at_ms: u64) -> String {
    let time = i64::try_from(at_ms / 1000).ok().and_then(|second| Timestamp::from_second(second).ok());
    time.unwrap_or_default().to_string()
}

fn label(notification: &Notification) -> &'static str {
    match (notification.kind, notification.severity) {
        (NotificationKind::ActiveNode, _) => "NEW ACTIVE NODE",
        (NotificationKind::WritingSite, _) => "NEW WRITING SITE",
        (NotificationKind::Resolved, _) => "RESOLVED",
        (NotificationKind::Test, _) => "TEST",
        (NotificationKind::Problem | NotificationKind::Escalated, Severity::Critical) => "CRITICAL",
        (NotificationKind::Problem | NotificationKind::Escalated, Severity::Warning | Severity::Info) => "WARNING",
    }
}

impl Message {
    /// Returns a short message that says only that this one was refused.
    pub fn replacement(&self) -> Option<Self> {
        let worst = self.notifications.iter().max_by_key(|it| it.severity)?;
        let id = derive_id(&[&self.id, "refused"]);
        let text = "this receiver has refused a message. See `hasup history` and `hasup check`".to_owned();
        let (kind, problem) = (NotificationKind::Problem, Some(id.clone()));
        let notifications = vec![Notification { id: id.clone(), kind, text, problem, ..worst.clone() }];
        Some(Self { id, cluster: self.cluster.clone(), notifications, open: Vec::new(), lost: 0 })
    }

    pub(crate) fn is_open(&self, notification: &Notification) -> bool {
        self.open.iter().any(|open| open.problem == notification.problem)
    }

    /// Returns one line with the cluster's name and the most important notification.
    pub(crate) fn subject(&self) -> String {
        let importance = |it: &&Notification| match it.kind {
            NotificationKind::WritingSite => 4,
            NotificationKind::ActiveNode => 3,
            _ if self.is_open(it) && it.severity == Severity::Critical => 5,
            _ if self.is_open(it) => 2,
            NotificationKind::Resolved => 1,
            NotificationKind::Problem | NotificationKind::Escalated | NotificationKind::Test => 0,
        };
        // Of equals, this takes the last: the newest active node.
        let first = self.notifications.iter().max_by_key(importance);
        let summary = first.map(|it| format!("{}: {}", label(it), headline(&it.text))).unwrap_or_default();
        let more = match self.notifications.len() {
            0 | 1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };
        let subject = format!("[hasup {}] {summary}", escape_line(&self.cluster));
        truncate(&subject, SUBJECT_BYTES_MAX) + &more
    }

    /// Returns the paragraphs of the text, each of which is one line.
    pub(crate) fn paragraphs(&self) -> Vec<String> {
        let mut paragraphs = Vec::new();
        if self.lost > 0 {
            paragraphs.push(format!(
                "Earlier notifications that could not be delivered: {}. See `hasup history`.",
                self.lost
            ));
        }
        // A node that had no quorum queues its notifications late.
        let mut in_order: Vec<&Notification> = self.notifications.iter().collect();
        in_order.sort_by_key(|it| it.at_ms);
        for notification in in_order {
            // The advice no longer applies to a resolved problem.
            let resolves =
                |it: &Notification| it.kind == NotificationKind::Resolved && it.problem == notification.problem;
            let is_resolved = self.notifications.iter().any(resolves);
            let text = if is_resolved { headline(&notification.text) } else { notification.text.clone() };
            paragraphs.push(format!("{} {}: {text}", format_time(notification.at_ms), label(notification)));
        }
        let is_above = |open: &&Notification| self.notifications.iter().any(|it| it.problem == open.problem);
        let earlier: Vec<String> = self.open.iter().filter(|it| !is_above(it)).map(|it| headline(&it.text)).collect();
        if !earlier.is_empty() {
            let rest = if earlier.len() > LISTED_OPEN_MAX { "; and more" } else { "" };
            paragraphs.push(format!("Still open: {}{rest}.", earlier[..earlier.len().min(LISTED_OPEN_MAX)].join("; ")));
        }
        paragraphs.push(format!("Message {}", self.id));
        paragraphs
    }
}
