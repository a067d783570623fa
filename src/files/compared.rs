//! Whether a copy is as its source, and since when it is not. Pure.
//!
//! A source notices a change before it has looked at it, and a file that is written all the time is looked at now and then. So it says with its sum
//! up to when it had taken in all. A copy with the same sum has all up to then, and is equal only where nothing was left to look at.

use std::time::Duration;

use tokio::time::Instant;

use super::item::Sum;

/// A source responds at least every 8 s. After this long without a response, its last sum proves nothing.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// What a copy has heard of its source last.
#[derive(Debug, Default)]
pub(crate) struct Compared {
    source: Option<Source>,
    /// All that the source had until then is here, or was at the first word of it.
    same_until: Option<Instant>,
    is_equal: bool,
    /// Whether the source has stopped responding.
    is_lost: bool,
}

#[derive(Debug, Clone, Copy)]
struct Source {
    total: Sum,
    heard_at: Instant,
    /// It had taken in all that had happened there until then.
    until: Instant,
    is_all: bool,
    /// Whether copies may become as it is: it holds no deletion back, and all in it is mirrored.
    is_whole: bool,
}

impl Compared {
    /// Notes the sum of the source, which had noticed something so long ago and not looked at it yet.
    pub(crate) fn hear(&mut self, total: Sum, unseen: Option<Duration>, is_whole: bool, now: Instant) {
        let until = now.checked_sub(unseen.unwrap_or_default()).unwrap_or(now);
        self.source = Some(Source { total, heard_at: now, until, is_all: unseen.is_none(), is_whole });
        self.is_lost = false;
        if self.is_equal || self.same_until.is_none() {
            // nothing was to be heard since the last word, as nothing had changed
            self.same_until = Some(until);
        }
    }

    /// Returns whether the tree with this sum is as the source, and for how long it was not. There is no sum where this copy cannot become as it.
    pub(crate) fn judge(&mut self, own: Option<Sum>, now: Instant) -> (bool, Duration) {
        self.is_equal = false;
        let Some(source) = self.source else { return (false, Duration::ZERO) };
        if own == Some(source.total) && source.is_whole {
            self.same_until = self.same_until.max(Some(source.until));
            // a copy that differs may be silent itself, as it is busy fetching
            self.is_lost |= now.saturating_duration_since(source.heard_at) > SILENCE_MAX;
            self.is_equal = source.is_all && !self.is_lost;
            if self.is_equal {
                return (true, Duration::ZERO);
            }
        }
        (false, self.same_until.map_or(Duration::ZERO, |until| now.saturating_duration_since(until)))
    }

    /// Records that a request to the source has failed.
    pub(crate) fn lose_source(&mut self) {
        self.is_lost = true;
    }

    /// Returns whether the copy cannot know how it compares with the source, as of the last [`Self::judge`].
    pub(crate) fn is_unknown(&self) -> bool {
        self.is_lost || self.source.is_none()
    }

    /// Returns whether the source had something left to look at.
    pub(crate) fn is_unsure(&self) -> bool {
        self.source.is_some_and(|source| !source.is_all)
    }
}

#[cfg(test)]
mod tests {
    use super::super::item::tests::file;
    use super::*;

    #[test]
    fn a_copy_that_hears_nothing_is_not_equal() {
        let (second, sum) = (Duration::from_secs(1), file("a", b"1", 1).mark());
        let (mut compared, began) = (Compared::default(), Instant::now());
        compared.hear(sum, None, true, began);
        assert_eq!(
            (compared.judge(Some(sum), began + second * 9), compared.is_unknown()),
            ((true, Duration::ZERO), false)
        );
        assert_eq!(
            (compared.judge(Some(sum), began + second * 40), compared.is_unknown()),
            ((false, second * 40), true)
        );
        compared.hear(sum, None, true, began + second * 41);
        assert_eq!(
            (compared.judge(Some(sum), began + second * 41), compared.is_unknown()),
            ((true, Duration::ZERO), false)
        );
    }

    #[test]
    fn a_copy_is_equal_once_nothing_is_left_to_look_at_and_else_says_since_when_not() {
        let second = Duration::from_secs(1);
        let (one, other) = (file("a", b"1", 1).mark(), file("a", b"2", 2).mark());
        let (mut compared, began) = (Compared::default(), Instant::now());
        assert_eq!(compared.judge(Some(one), began), (false, Duration::ZERO));
        compared.hear(one, None, true, began);
        assert_eq!(compared.judge(Some(one), began + second), (true, Duration::ZERO));
        compared.hear(other, None, true, began + second * 5);
        assert_eq!(compared.judge(Some(one), began + second * 6), (false, second));
        assert_eq!(compared.judge(Some(other), began + second * 7), (true, Duration::ZERO));
        // a file there is written all the time: the copy is never equal, and never far behind
        for at in 8..100 {
            compared.hear(other, Some(second * 2), true, began + second * at);
            assert_eq!(compared.judge(Some(other), began + second * at), (false, second * 2));
        }
        assert!(compared.is_unsure());
        // a deletion is held back there
        compared.hear(other, None, false, began + second * 100);
        assert_eq!(compared.judge(Some(other), began + second * 160), (false, second * 63));
    }
}
