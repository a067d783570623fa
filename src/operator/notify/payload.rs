//! The JSON bodies of webhooks. No text in them is interpreted as markup.

use serde_json::{Value, json};

use crate::message::{Message, format_time};
use crate::outbox::{Notification, NotificationKind};
use crate::receiver::WebhookFormat;
use crate::tracker::{Severity, headline, truncate};

/// Slack cuts a text after 40,000 characters, and escaping makes one at most five times as long.
const SLACK_BYTES_MAX: usize = 39_000;
/// The time for which Alertmanager keeps a problem that is not sent again. It covers a loss of quorum, during which
/// nothing is repeated, and ends alerts whose receiver was removed.
const PROBLEM_LIFETIME_MS: u64 = 6 * 3_600_000;
/// The time for which an event without an end is an alert. It exceeds Alertmanager's default `group_interval`.
const EVENT_LIFETIME_MS: u64 = 10 * 60_000;

/// Returns the body with which `message` is sent at `now_ms`.
pub(crate) fn render(format: WebhookFormat, message: &Message, now_ms: u64) -> Value {
    match format {
        WebhookFormat::Json => generic(message),
        WebhookFormat::Slack => slack(message),
        WebhookFormat::Teams => teams(message),
        WebhookFormat::Alertmanager => alertmanager(message, now_ms),
    }
}

fn generic(message: &Message) -> Value {
    let event = |it: &Notification| {
        let time = format_time(it.at_ms);
        json!({"id": it.id, "kind": it.kind, "severity": it.severity, "time": time, "text": it.text, "problem": it.problem})
    };
    json!({
        "id": message.id,
        "cluster": message.cluster,
        "summary": message.subject(),
        "events": message.notifications.iter().map(event).collect::<Vec<_>>(),
        "open_problems": message.open.iter().map(|it| &it.id).collect::<Vec<_>>(),
        "lost": message.lost,
    })
}

fn slack(message: &Message) -> Value {
    let text = format!("{}\n{}", message.subject(), message.paragraphs().join("\n"));
    // Mattermost and others that accept Slack's format turn a bare `@channel` into a mention.
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('@', "@\u{200b}");
    json!({"text": truncate(&text, SLACK_BYTES_MAX), "mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
}

fn teams(message: &Message) -> Value {
    // Unlike a `TextBlock`, a `TextRun` has no Markdown. It still has functions such as `{{DATE(…)}}`.
    let block = |text: &str, weight: &str| {
        let run = json!({"type": "TextRun", "text": text.replace("{{", "{ {"), "weight": weight});
        json!({"type": "RichTextBlock", "inlines": [run]})
    };
    let mut body = vec![block(&message.subject(), "Bolder")];
    body.extend(message.paragraphs().iter().map(|paragraph| block(paragraph, "Default")));
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": body,
        "msteams": {"width": "Full"},
    });
    let attachment =
        json!({"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card});
    json!({"type": "message", "attachments": [attachment]})
}

/// Returns the message's events, and all open problems, which Alertmanager expects to be repeated.
fn alertmanager(message: &Message, now_ms: u64) -> Value {
    let alert = |name: &str, it: &Notification, severity: Severity, ends_at_ms: u64| {
        let id = it.problem.as_ref().unwrap_or(&it.id);
        json!({
            "labels": {"alertname": name, "cluster": message.cluster, "severity": severity, "id": id},
            "annotations": {"summary": headline(&it.text), "description": it.text},
            // The time may come from a node whose clock is ahead, and Alertmanager refuses an end before the start.
            "startsAt": format_time(it.at_ms.min(ends_at_ms.saturating_sub(1000)).min(now_ms)),
            "endsAt": format_time(ends_at_ms),
        })
    };
    let mut alerts = Vec::new();
    for it in &message.notifications {
        match it.kind {
            NotificationKind::ActiveNode => {
                alerts.push(alert("HasupActiveNodeChanged", it, it.severity, now_ms + EVENT_LIFETIME_MS));
            }
            NotificationKind::WritingSite => {
                alerts.push(alert("HasupWritingSiteChanged", it, it.severity, now_ms + EVENT_LIFETIME_MS));
            }
            NotificationKind::Test => alerts.push(alert("HasupTest", it, it.severity, now_ms + EVENT_LIFETIME_MS)),
            // Alertmanager tells nobody about an alert that arrives already ended.
            NotificationKind::Problem if !message.is_open(it) => {
                alerts.push(alert("HasupPastProblem", it, it.severity, now_ms + EVENT_LIFETIME_MS));
            }
            NotificationKind::Problem => {}
            // The severity is a label, so the warning is another alert, which ends here.
            NotificationKind::Escalated => {
                alerts.push(alert("HasupCheck", it, Severity::Warning, now_ms));
                if !message.is_open(it) {
                    alerts.push(alert("HasupPastProblem", it, it.severity, now_ms + EVENT_LIFETIME_MS));
                }
            }
            NotificationKind::Resolved => alerts.push(alert("HasupCheck", it, it.severity, now_ms)),
        }
    }
    alerts.extend(message.open.iter().map(|it| alert("HasupCheck", it, it.severity, now_ms + PROBLEM_LIFETIME_MS)));
    // Of alerts with equal labels, only the last one counts.
    let is_last =
        |(at, alert): &(usize, &Value)| alerts[at + 1..].iter().all(|later| later["labels"] != alert["labels"]);
    alerts.iter().enumerate().filter(is_last).map(|(_, alert)| alert.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hasup_base::types::NodeId;

    use super::*;
    use crate::outbox::{Outbox, Reporter};
    use crate::tracker::{Finding, Observation};

    /// Returns the first message after a node has seen each list of problems in turn.
    fn message_after(rounds: &[&[String]]) -> Message {
        let mut outbox = Outbox::default();
        outbox.set_receivers(&["a".to_owned()].into());
        let members = BTreeMap::from([(NodeId(1), true)]);
        let reporter = Reporter {
            node: NodeId(1),
            id_salt: String::new(),
            now_ms: 9_000_000,
            members,
            has_older_members: false,
            circumstances: String::new(),
        };
        for texts in rounds {
            let lasting = texts.iter().map(|text| (text.clone(), Finding::new(Severity::Warning, text))).collect();
            outbox.report(&reporter, &Observation { lasting, pending: BTreeMap::new(), is_complete: true });
        }
        outbox.seal("a");
        outbox.sealed_message("a", "shop").unwrap()
    }

    #[test]
    fn users_text_is_no_chat_markup() {
        let message = message_after(&[&["hook <!channel> @here [a](http://b) {{DATE(1)}} &lt; failed".to_owned()]]);
        let slack = render(WebhookFormat::Slack, &message, 0);
        let text = slack["text"].as_str().unwrap();
        assert!(text.contains("&lt;!channel&gt;") && text.contains("&amp;lt;") && !text.contains("@here"), "{text}");
        assert_eq!(slack["mrkdwn"], false);
        let teams = render(WebhookFormat::Teams, &message, 0).to_string();
        assert!(teams.contains("[a](http://b)") && !teams.contains("\"TextBlock") && !teams.contains("{{DATE"));
    }

    #[test]
    fn largest_messages_are_within_the_limit_of_teams() {
        for filler in [String::new(), "\"".repeat(2000), "{".repeat(2000), "é".repeat(2000)] {
            let texts: Vec<String> = (0..50).map(|number| format!("a{number}{filler}")).collect();
            let bytes = render(WebhookFormat::Teams, &message_after(&[&texts]), 0).to_string().len();
            assert!(bytes < 26_000, "{bytes}");
        }
    }

    #[test]
    fn alertmanager_gets_a_firing_alert_for_each_problem_despite_a_wrong_clock() {
        let (gone, open) = ("the disk is full".to_owned(), "the node is down".to_owned());
        let message = message_after(&[&[gone, open.clone()], &[open]]);
        let alerts = render(WebhookFormat::Alertmanager, &message, 60_000);
        let span =
            |alert: &Value| [&alert["annotations"]["summary"], &alert["startsAt"], &alert["endsAt"]].map(Value::clone);
        assert_eq!(
            alerts.as_array().unwrap().iter().map(span).collect::<Vec<_>>(),
            [
                ["the disk is full", "1970-01-01T00:01:00Z", "1970-01-01T00:11:00Z"],
                ["the disk is full", "1970-01-01T00:00:59Z", "1970-01-01T00:01:00Z"],
                ["the node is down", "1970-01-01T00:01:00Z", "1970-01-01T06:01:00Z"]
            ]
        );
    }
}
