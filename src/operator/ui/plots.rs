//! Plots of the last 24 hours: the active node, write gaps and lag. Horizontal positions are percentages, so a plot
//! fits any width without scaling its text.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_api::status::format_unix_time;
use hasup_base::types::ByteSize;
use hasup_base::types::units::{format_millis, format_seconds};
use maud::{Html, html};

use super::Visit;
use super::components::{Page, Tone, banner, card, dash, empty, table, text, time, url};
use super::events::RoleMove;
use super::timeline::{Availability, MINUTE_MS, Period};

/// The selectable ranges in hours, each with the minutes between two labels of its axis.
const RANGES: [(u64, u64); 3] = [(1, 15), (6, 120), (24, 360)];
/// The number of points of a lag plot. Each is the highest lag of its interval.
const LAG_POINTS: u64 = 180;
const LISTED_PERIODS_MAX: usize = 20;
/// The possible tops of the scale for write gaps, in seconds. Each and its half are round numbers.
const GAP_SCALES: [u64; 12] = [1, 2, 4, 10, 20, 60, 240, 600, 1200, 3600, 4 * 3600, 24 * 3600];
/// The lowest top of the scale for lag, so that the few bytes of an idle cluster do not fill the plot.
const LAG_SCALE_BYTES_MIN: u64 = 16 << 10;
/// The time by which an event may miss the gap that it belongs to, as another node's clock has dated it.
const CAUSE_TOLERANCE_MS: u64 = 2000;

/// A move of the active role, with its time in Unix milliseconds.
type DatedMove = (u64, RoleMove);

/// The time range of the plots, in Unix milliseconds.
#[derive(Clone, Copy)]
struct Window {
    from_ms: u64,
    length_ms: u64,
    tick_ms: u64,
}

impl Window {
    fn percent(self, at_ms: u64) -> f64 {
        (at_ms.saturating_sub(self.from_ms) as f64 * 100.0 / self.length_ms as f64).min(100.0)
    }

    fn ticks(self) -> impl Iterator<Item = u64> {
        (self.from_ms / self.tick_ms + 1..=(self.from_ms + self.length_ms) / self.tick_ms)
            .map(move |tick| tick * self.tick_ms)
    }

    /// Renders one labelled row of a plot. `summary` replaces the drawing for a screen reader.
    fn row(self, label: Html, class: &str, summary: &str, marks: Html) -> Html {
        html! {
            div.label { (label) }
            svg.track.(class) role="img" aria-label=(summary) {
                @for tick in self.ticks() {
                    @let x = format!("{:.2}%", self.percent(tick));
                    line.grid x1=(x) x2=(x) y1="0" y2="100%" {}
                }
                (marks)
            }
        }
    }

    /// Renders `rows` above the time axis.
    fn plot(self, rows: Html) -> Html {
        html! {
            div.plot {
                (rows)
                div.label.muted { "UTC" }
                svg.axis aria-hidden="true" {
                    @for tick in self.ticks() {
                        text x=(format!("{:.2}%", self.percent(tick))) y="14" {
                            (format_unix_time(tick / 1000).get(11..16).unwrap_or_default())
                        }
                    }
                }
            }
        }
    }

    /// Renders a period as a bar of `height` percent, wide enough to be seen however short the period is.
    fn bar(self, from_ms: u64, to_ms: u64, height: f64) -> Html {
        let left = self.percent(from_ms).min(99.6);
        let width = (self.percent(to_ms) - left).max(0.4);
        html! {
            rect x=(format!("{left:.2}%")) width=(format!("{width:.2}%"))
                y=(format!("{:.0}%", 100.0 - height)) height=(format!("{height:.0}%")) {}
        }
    }
}

/// Renders the vertical scale of a row, whose bottom is zero. Each label is below the height that it names.
fn vertical_scale(top: &str, half: &str) -> Html {
    html! {
        line.grid x1="0" x2="100%" y1="50%" y2="50%" {}
        text.scale x="4" y="0" dy="1.1em" { (top) }
        text.scale x="4" y="50%" dy="1.1em" { (half) }
    }
}

/// Returns the top of the scale for gaps of up to `longest_ms`.
fn gap_scale_ms(longest_ms: u64) -> u64 {
    GAP_SCALES.into_iter().map(|seconds| seconds * 1000).find(|top_ms| *top_ms >= longest_ms).unwrap_or(longest_ms)
}

/// Returns the move of the active role that belongs to `period`: the nearest, and of several within it the first.
fn cause_of(period: &Period, moves: &[DatedMove]) -> Option<RoleMove> {
    let distance_ms = |at_ms: u64| period.from_ms.saturating_sub(at_ms).max(at_ms.saturating_sub(period.to_ms));
    let (at_ms, moved) = moves.iter().copied().min_by_key(|(at_ms, _)| distance_ms(*at_ms))?;
    (distance_ms(at_ms) <= CAUSE_TOLERANCE_MS).then_some(moved)
}

fn length_ms(period: &Period) -> u64 {
    period.to_ms.saturating_sub(period.from_ms)
}

fn format_length(milliseconds: u64) -> String {
    if milliseconds < 10_000 { format_millis(milliseconds / 10 * 10) } else { format_seconds(milliseconds / 1000) }
}

/// Returns the name and the tone of the row that shows `availability`.
fn describe(availability: &Availability) -> (&str, Tone) {
    match availability {
        Availability::Active(node) => (node, Tone::Good),
        Availability::Following => ("Following the other site", Tone::Good),
        Availability::Gap => ("No writes", Tone::Critical),
        Availability::NoQuorum => ("No quorum here", Tone::Warning),
        Availability::MinorityWrites => ("Minority writes", Tone::Critical),
    }
}

pub(super) fn render(visit: &Visit<'_>) -> Page {
    let asked = visit.query.get("hours").and_then(|hours| hours.parse().ok());
    let history = visit.ui.setup.recorder.history();
    let recorded_ms = history.timeline.periods.iter().map(|it| visit.now_ms.saturating_sub(it.from_ms)).max();
    let asked = RANGES.into_iter().find(|(hours, _)| Some(*hours) == asked);
    let covering = RANGES.into_iter().find(|(hours, _)| Some(hours * 60 * MINUTE_MS) >= recorded_ms);
    let (hours, tick_minutes) = asked.or(covering).unwrap_or(RANGES[2]);
    let length_ms = hours * 60 * MINUTE_MS;
    let window =
        Window { from_ms: visit.now_ms.saturating_sub(length_ms), length_ms, tick_ms: tick_minutes * MINUTE_MS };
    let periods: Vec<&Period> =
        history.timeline.periods.iter().filter(|period| period.to_ms >= window.from_ms).collect();
    let state = visit.store.state();
    let events = state.events.iter().map(|stored| &stored.event).filter(|event| event.at_ms >= window.from_ms);
    let moves: Vec<DatedMove> = events.filter_map(|event| Some((event.at_ms, RoleMove::of(event)?))).collect();
    let tools = html! {
        nav.segments aria-label="Time range" {
            @for (choice, _) in RANGES {
                a href=(url("plots", &[("hours", &choice.to_string())]))
                    aria-current=[(choice == hours).then_some("true")] {
                    (choice) " h"
                }
            }
        }
    };
    let body = html! {
        p.lead { "As " (visit.status.me) " observed it. A plot is blank while hasup was not running there." }
        @if let Some(error) = &history.load_error {
            (banner(Tone::Warning, "The earlier history could not be read.", text(error)))
        }
        @if let Some(error) = &history.save_error {
            (banner(Tone::Warning, "The history could not be saved.", text(error)))
        }
        (card("Active node", active_node(window, &periods, &moves)))
        section.card #gaps { h2 { "Write gaps" } (write_gaps(window, &periods, &moves)) }
        @if !visit.status.cluster.no_database { (card("Replication lag", lag(window, &history.timeline.lag))) }
    };
    Page::new("Plots", Some(Duration::from_secs(10)), tools, body)
}

fn active_node(window: Window, periods: &[&Period], moves: &[DatedMove]) -> Html {
    let names = periods.iter().map(|period| describe(&period.availability));
    let rows: BTreeSet<_> = names.map(|(name, tone)| (tone != Tone::Good, name, tone.class())).collect();
    if rows.is_empty() {
        return empty("Nothing has been observed yet.");
    }
    window.plot(html! {
        @for (_, name, class) in rows {
            @let own: Vec<_> = periods.iter().filter(|period| describe(&period.availability).0 == name).collect();
            @let total = format_length(
                own.iter().map(|period| period.to_ms.saturating_sub(period.from_ms.max(window.from_ms))).sum()
            );
            (window.row(html! { (name) small { (total) } }, class, &format!("{name}: {total} in total"), html! {
                @for period in own { (window.bar(period.from_ms, period.to_ms, 100.0)) }
            }))
        }
        (move_marks(window, moves, RoleMove::Failover, "Failovers"))
        (move_marks(window, moves, RoleMove::Switchover, "Switchovers"))
    })
}

/// Renders a row with a mark for each move of one `kind`, or nothing if there was none.
fn move_marks(window: Window, moves: &[DatedMove], kind: RoleMove, label: &str) -> Html {
    let times: Vec<u64> = moves.iter().filter(|(_, moved)| *moved == kind).map(|(at_ms, _)| *at_ms).collect();
    if times.is_empty() {
        return html! {};
    }

    let marks = html! { @for at_ms in &times { (window.bar(*at_ms, *at_ms, 100.0)) } };
    let summary = format!("{label}: {}", times.len());
    window.row(html! { (label) small { (times.len()) } }, kind.tone().class(), &summary, marks)
}

fn write_gaps(window: Window, periods: &[&Period], moves: &[DatedMove]) -> Html {
    let gaps: Vec<&Period> =
        periods.iter().copied().filter(|period| period.availability == Availability::Gap).collect();
    let longest_ms = gaps.iter().map(|gap| length_ms(gap)).max().unwrap_or_default().max(1);
    let scale_ms = gap_scale_ms(longest_ms);
    let bars = html! {
        @for gap in &gaps {
            @let tone = cause_of(gap, moves).map_or(Tone::Warning, RoleMove::tone);
            @let height = (length_ms(gap) as f64 * 100.0 / scale_ms as f64).max(4.0);
            g class=(tone.class()) { (window.bar(gap.from_ms, gap.to_ms, height)) }
        }
        (vertical_scale(&format_length(scale_ms), &format_length(scale_ms / 2)))
    };
    let longest = format_length(longest_ms);
    let interruptions =
        periods.iter().enumerate().rev().filter(|(_, period)| describe(&period.availability).1 != Tone::Good);
    let rows = interruptions.take(LISTED_PERIODS_MAX).map(|(index, period)| {
        let next = periods.get(index + 1).filter(|next| next.from_ms == period.to_ms);
        let then = match next.map(|next| &next.availability) {
            Some(Availability::Active(node)) => format!("{node} accepted writes"),
            Some(other) => describe(other).0.to_owned(),
            None if index + 1 == periods.len() => "Not over yet".to_owned(),
            None => "Not observed".to_owned(),
        };
        [
            time(period.from_ms),
            text(describe(&period.availability).0),
            cause_of(period, moves).map_or_else(dash, RoleMove::badge),
            text(format_length(length_ms(period))),
            text(then),
        ]
    });
    html! {
        @if !gaps.is_empty() {
            (window.plot(
                window.row(
                    html! { "Length" small { "up to " (longest) } }, "tall", "The gaps of the table below",
                    bars
                )
            ))
        }
        (table(["Start", "State", "Cause", "Length", "Afterwards"], rows, "No write gap was observed in this range."))
        p.muted { "Gaps are estimated from heartbeats. Clients also need time to reconnect." }
    }
}

fn lag(window: Window, standbys: &BTreeMap<String, BTreeMap<u64, u64>>) -> Html {
    let step_ms = (window.length_ms / LAG_POINTS).max(MINUTE_MS);
    let downsample = |minutes: &BTreeMap<u64, u64>| {
        let mut points = BTreeMap::<u64, u64>::new();
        for (minute, bytes) in minutes.range(window.from_ms / MINUTE_MS..) {
            let highest = points.entry(minute.saturating_mul(MINUTE_MS) / step_ms * step_ms).or_default();
            *highest = (*bytes).max(*highest);
        }
        points
    };
    let series = standbys.iter().map(|(name, minutes)| (name, downsample(minutes)));
    let series: Vec<_> = series.filter(|(_, points)| !points.is_empty()).collect();
    let Some(peak) = series.iter().flat_map(|(_, points)| points.values().copied()).max() else {
        return empty("No standby has streamed in this range.");
    };
    let scale = peak.checked_next_power_of_two().unwrap_or(peak).max(LAG_SCALE_BYTES_MIN);
    let rows = html! {
        @for (name, points) in &series {
            @let highest = ByteSize(points.values().copied().max().unwrap_or_default()).to_string();
            // A column for each point leaves out the times without one. Its minimum height shows a lag of zero.
            @let path: String = points.iter().map(|(at_ms, bytes)| {
                let top = (100.0 - 100.0 * *bytes as f64 / scale as f64).min(97.0);
                format!("M{:.1} 100V{top:.0}H{:.1}V100", window.percent(*at_ms), window.percent(at_ms + step_ms))
            }).collect();
            (window.row(html! { (name) small { "up to " (highest) } }, "tall info",
                &format!("Lag of {name}: up to {highest}"), html! {
                svg viewBox="0 0 100 100" preserveAspectRatio="none" { path d=(path) {} }
                (vertical_scale(&ByteSize(scale).to_string(), &ByteSize(scale / 2).to_string()))
            }))
        }
    };
    html! { (window.plot(rows)) p.muted { "The highest lag in each interval, on one scale for all standbys." } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_takes_its_cause_only_from_a_move_at_that_time() {
        let moves = [(10_000, RoleMove::Switchover), (13_000, RoleMove::Failover)];
        let cause = |from_ms, to_ms| cause_of(&Period { from_ms, to_ms, availability: Availability::Gap }, &moves);

        assert_eq!(cause(10_100, 10_200), Some(RoleMove::Switchover));
        assert_eq!(cause(11_500, 13_100), Some(RoleMove::Failover));
        assert_eq!(cause(20_000, 21_000), None);
    }

    #[test]
    fn scale_for_gaps_is_round_and_covers_the_longest() {
        assert_eq!([130, 1000, 1140, 61_000, 90_000_000].map(gap_scale_ms), [1000, 1000, 2000, 240_000, 90_000_000]);
    }
}
