//! Coalesced sleeps: their deadlines are aligned so that an idle node wakes up rarely.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

/// The smallest alignment of coalesced sleeps; longer sleeps align to multiples of it. It matches the slots of tokio's
/// timer wheel, counted from the start of the runtime. A deadline inside a slot causes an extra wakeup.
const MIN_ALIGNMENT: Duration = Duration::from_millis(64);

/// The period at which the control loop of an idle node wakes up in any case.
const IDLE_TICK: Duration = Duration::from_millis(256);

static RUNTIME_START: OnceLock<Instant> = OnceLock::new();

/// Records the start time of the async runtime as the origin for aligning sleeps. Without this call, sleeps still align
/// with each other.
pub fn record_runtime_start() {
    RUNTIME_START.get_or_init(Instant::now);
}

/// Sleeps for at least `span`, and longer by up to `span` or 64 ms, to share a wakeup with other timers. Use it for
/// polling, never for deadlines.
pub async fn sleep_at_least(span: Duration) {
    let beginning = *RUNTIME_START.get_or_init(Instant::now);
    sleep_until(beginning + aligned_deadline_after(beginning.elapsed(), span)).await;
}

/// Sleeps for at most `span`, waking earlier to share a wakeup with other timers. Use it in loops that check what is
/// due and then sleep again.
pub async fn sleep_at_most(span: Duration) {
    let beginning = *RUNTIME_START.get_or_init(Instant::now);
    sleep_until(beginning + aligned_deadline_within(beginning.elapsed(), span)).await;
}

/// Sleeps for `span`, give or take 128 ms, to share a wakeup with the control loop. A shorter span than 256 ms is kept
/// exactly. Use it for periodic work whose rate matters.
pub async fn sleep_about(span: Duration) {
    let beginning = *RUNTIME_START.get_or_init(Instant::now);
    sleep_until(beginning + nearest_aligned_deadline(beginning.elapsed(), span)).await;
}

/// Waits for `event` for as long as [`sleep_about`] sleeps. Returns `None` if it has not happened by then.
pub async fn wait_about<T>(span: Duration, event: impl Future<Output = T>) -> Option<T> {
    let beginning = *RUNTIME_START.get_or_init(Instant::now);
    timeout_at(beginning + nearest_aligned_deadline(beginning.elapsed(), span), event).await.ok()
}

/// Returns the tick that is nearest to `now + span`, or exactly that time if `span` is shorter than a tick.
fn nearest_aligned_deadline(now: Duration, span: Duration) -> Duration {
    if span < IDLE_TICK { now + span } else { round_down_to_step(now + span + IDLE_TICK / 2, IDLE_TICK) }
}

/// Returns the first aligned time at or after `now + span`. All times are relative to the start of the runtime.
fn aligned_deadline_after(now: Duration, span: Duration) -> Duration {
    let step = alignment_for(span);
    round_down_to_step(now + span + step - Duration::from_nanos(1), step)
}

/// Returns the last aligned time after `now` and within `span`, or `now + span` if there is none.
fn aligned_deadline_within(now: Duration, span: Duration) -> Duration {
    let end = round_down_to_step(now + span, alignment_for(span));
    if end > now { end } else { now + span }
}

/// Returns the largest alignment that does not exceed `span`. Alignments double, so each aligned time is also aligned
/// for all smaller ones.
fn alignment_for(span: Duration) -> Duration {
    let longer = [16, 8, 4, 2].map(|times| MIN_ALIGNMENT * times);
    longer.into_iter().find(|step| *step <= span).unwrap_or(MIN_ALIGNMENT)
}

fn round_down_to_step(age: Duration, step: Duration) -> Duration {
    step * u32::try_from(age.as_nanos() / step.as_nanos()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_deadlines_align_in_requested_direction() {
        let ms = Duration::from_millis;
        for (now, span, after, within) in
            [(0, 0, 0, 0), (0, 64, 64, 64), (1, 62, 64, 63), (1, 63, 64, 64), (7, 300, 512, 256), (512, 500, 1024, 768)]
        {
            assert_eq!(aligned_deadline_after(ms(now), ms(span)), ms(after), "{span} ms after {now} ms");
            assert_eq!(aligned_deadline_within(ms(now), ms(span)), ms(within), "{span} ms after {now} ms");
        }
    }

    #[test]
    fn periodic_work_keeps_its_rate_on_the_nearest_tick() {
        let ms = Duration::from_millis;
        for (now, span, deadline) in
            [(3, 1000, 1024), (1064, 1000, 2048), (200, 1000, 1280), (7, 256, 256), (7, 100, 107)]
        {
            assert_eq!(nearest_aligned_deadline(ms(now), ms(span)), ms(deadline), "{span} ms after {now} ms");
        }
    }
}
