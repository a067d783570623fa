//! The time that a restore goes back to: parsing it as people type it, and printing it back.
//!
//! A wrong guess would restore the wrong data, so a text with two meanings is refused, and the error lists both.

use std::sync::LazyLock;

use hasup_base::sys::clock::wall_now;
use hasup_base::types::units::{UnitError, parse_duration};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use regex_lite::Regex;

use crate::output::responses::print_escaped_to_stderr;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// Abbreviations with one common meaning: the offset in minutes, and a zone that shows when it is in effect. Others,
/// such as CST and IST, are understood only if the local zone uses them.
const ABBREVIATIONS: [(&str, i32, &str); 25] = [
    ("WET", 0, "Europe/Lisbon"),
    ("WEST", 60, "Europe/Lisbon"),
    ("BST", 60, "Europe/London"),
    ("CET", 60, "Europe/Berlin"),
    ("CEST", 120, "Europe/Berlin"),
    ("EET", 120, "Europe/Helsinki"),
    ("EEST", 180, "Europe/Helsinki"),
    ("MSK", 180, "Europe/Moscow"),
    ("SAST", 120, "Africa/Johannesburg"),
    ("HKT", 480, "Asia/Hong_Kong"),
    ("JST", 540, "Asia/Tokyo"),
    ("KST", 540, "Asia/Seoul"),
    ("AWST", 480, "Australia/Perth"),
    ("AEST", 600, "Australia/Sydney"),
    ("AEDT", 660, "Australia/Sydney"),
    ("NZST", 720, "Pacific/Auckland"),
    ("NZDT", 780, "Pacific/Auckland"),
    ("EST", -300, "America/New_York"),
    ("EDT", -240, "America/New_York"),
    ("CDT", -300, "America/Chicago"),
    ("MST", -420, "America/Denver"),
    ("MDT", -360, "America/Denver"),
    ("PST", -480, "America/Los_Angeles"),
    ("PDT", -420, "America/Los_Angeles"),
    ("HST", -600, "Pacific/Honolulu"),
];

/// Matches a time of day with the separator before it, and an offset that follows without a space.
static TIME_OF_DAY: LazyLock<Regex> = LazyLock::new(|| {
    let clock = r"(\d{1,2})(?::(\d\d)(?::(\d\d)(?:[.,](\d+))?)?(?: ?([ap])\.?m\b\.?)?| ?([ap])\.?m\b\.?)";
    Regex::new(&format!(r"(?i)(?:^|[ ,]|(\d)[t_]){clock}")).expect("the pattern is valid")
});

/// The reason why a text is not a time in the past.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TimeError {
    #[error("write a time like \"2026-03-01 14:05\", \"yesterday 14:05 UTC\" or \"10 minutes ago\"")]
    Syntax,
    #[error("the duration is invalid: {0}")]
    Duration(UnitError),
    #[error("the time of day is missing; add one, like 14:05")]
    NoTimeOfDay,
    #[error("there is no such date or time of day")]
    OutOfRange,
    #[error("the date is not a {0}")]
    WrongWeekday(&'static str),
    #[error("`{0}` is unknown, or names several time zones; use an offset like +01:00 or a name like Europe/Berlin")]
    UnknownZone(String),
    #[error("{reason}; write \"{}\" or \"{}\"", choices[0], choices[1])]
    Ambiguous { reason: &'static str, choices: [String; 2] },
    #[error("{time} is in the future; it is now {now}")]
    Future { time: String, now: String },
}

/// Parses a time that is not in the future, as Unix milliseconds. Without a zone, it is this machine's local time.
/// Digits below a millisecond are dropped.
pub(crate) fn parse_past_time(text: &str) -> Result<u64, TimeError> {
    parse_at(text, u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX), &TimeZone::system())
}

/// Formats Unix milliseconds in UTC, followed by the local time if that differs:
/// `2026-03-01 13:05:00 UTC (2026-03-01 14:05:00 CET)`.
pub(crate) fn format_utc_and_local(at_ms: u64) -> String {
    format_in(at_ms, &TimeZone::system())
}

/// Prints to standard error the instant that `flag` was understood as, because commands differ in the zone that
/// they assume. Prints nothing with `--json`, as standard error then holds only the error's JSON.
pub(crate) fn echo_time_flag(flag: &str, at_ms: Option<u64>, is_json: bool) -> anyhow::Result<()> {
    match at_ms.filter(|_| !is_json) {
        Some(at_ms) => print_escaped_to_stderr(&format!("{flag} means {}", format_utc_and_local(at_ms))),
        None => Ok(()),
    }
}

fn timestamp(at_ms: u64) -> Timestamp {
    i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

fn format_in(at_ms: u64, local: &TimeZone) -> String {
    let at = timestamp(at_ms);
    let utc = format!("{} UTC", format_civil(TimeZone::UTC.to_datetime(at)));
    let info = local.to_offset_info(at);
    if info.offset() == Offset::UTC {
        return utc;
    }
    format!("{utc} ({} {})", format_civil(local.to_datetime(at)), info.abbreviation())
}

fn format_civil(civil: DateTime) -> String {
    let fraction = if civil.millisecond() == 0 { String::new() } else { format!(".{:03}", civil.millisecond()) };
    format!("{}{fraction}", civil.strftime("%Y-%m-%d %H:%M:%S"))
}

fn format_with_offset(civil: DateTime, offset: Offset) -> String {
    let (sign, minutes) = (if offset.is_negative() { '-' } else { '+' }, offset.seconds().abs() / 60);
    format!("{}{sign}{:02}:{:02}", format_civil(civil), minutes / 60, minutes % 60)
}

fn parse_at(text: &str, now_ms: u64, local: &TimeZone) -> Result<u64, TimeError> {
    let text = text.replace(['\u{2212}', '\u{2013}'], "-").split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text.trim_matches(['"', '\'', '\u{201c}', '\u{201d}', '\u{feff}', ' ']);
    let lower = text.to_lowercase();
    let at_ms = if lower == "now" {
        now_ms
    } else if let Some(span) = lower.strip_suffix(" ago") {
        let span =
            span.strip_prefix("an ").or(span.strip_prefix("a ")).map_or(span.to_owned(), |unit| format!("1 {unit}"));
        let span = parse_duration(&span.replace(" and ", " ").replace(", ", " ")).map_err(TimeError::Duration)?;
        u64::try_from(span.as_millis()).ok().and_then(|ms| now_ms.checked_sub(ms)).ok_or(TimeError::OutOfRange)?
    } else if let Some(seconds) = lower.strip_prefix('@') {
        let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
        let whole = number::<u32>(seconds).zip(milliseconds(fraction)).ok_or(TimeError::Syntax)?;
        u64::from(whole.0) * 1000 + u64::from(whole.1.unsigned_abs())
    } else {
        // The output of `format_utc_and_local` repeats the time in parentheses.
        let text = text.split_once(" (").filter(|_| text.ends_with(')')).map_or(text, |(first, _)| first);
        let at = CalendarTime::parse(text)?.resolve(timestamp(now_ms), local)?;
        u64::try_from(at.as_millisecond()).map_err(|_| TimeError::OutOfRange)?
    };
    if at_ms > now_ms {
        return Err(TimeError::Future { time: format_in(at_ms, local), now: format_in(now_ms - now_ms % 1000, local) });
    }
    Ok(at_ms)
}

/// Parses decimal digits, without the sign that `str::parse` allows.
fn number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// Parses the digits after a decimal point as milliseconds.
fn milliseconds(fraction: &str) -> Option<i16> {
    let is_number = !fraction.is_empty() && fraction.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| number(&format!("{fraction}00")[..3])).flatten()
}

/// Returns the index of the name that `word` spells out, or abbreviates to at least three letters.
fn find_name(names: &[&str], word: &str) -> Option<i8> {
    let word = word.trim_end_matches('.');
    names.iter().position(|name| word.len() >= 3 && name.starts_with(word)).and_then(|at| i8::try_from(at).ok())
}

/// Parses `+01`, `-0530`, `+05:30` or `UTC+1`. A positive offset is east of Greenwich, as in ISO 8601.
fn parse_offset(word: &str) -> Option<Offset> {
    if ["z", "utc", "gmt", "zulu"].contains(&word) {
        return Some(Offset::UTC);
    }
    let word = word.strip_prefix("utc").or(word.strip_prefix("gmt")).unwrap_or(word);
    let (sign, digits) =
        word.strip_prefix('+').map(|rest| (1, rest)).or(word.strip_prefix('-').map(|rest| (-1, rest)))?;
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        None => (digits, "00"),
    };
    let hours = number::<i32>(hours).filter(|hours| *hours <= 15)?;
    let minutes = number::<i32>(minutes).filter(|value| minutes.len() == 2 && *value < 60)?;
    Offset::from_seconds(sign * (hours * 3600 + minutes * 60)).ok()
}

/// Parses `2026-03-01`, `2026/03/01`, `1.3.2026` or `25/12/2026` as year, month and day.
fn parse_numeric_date(word: &str) -> Result<Option<(i16, i8, i8)>, TimeError> {
    let Some(separator) = word.chars().find(|sign| ['-', '/', '.'].contains(sign)) else { return Ok(None) };
    let parts: Vec<_> = word.split(separator).collect();
    let [first, second, third] = parts[..] else { return Ok(None) };
    let (year, left, right) = if first.len() == 4 { (first, second, third) } else { (third, first, second) };
    let (Some(4), Some(year), Some(left), Some(right)) = (Some(year.len()), number(year), number(left), number(right))
    else {
        return Ok(None);
    };
    if first.len() == 4 || (separator != '.' && right > 12) {
        Ok(Some((year, left, right)))
    } else if separator == '.' || left > 12 || left == right {
        Ok(Some((year, right, left)))
    } else {
        let choices = [format!("{year}-{right:02}-{left:02}"), format!("{year}-{left:02}-{right:02}")];
        Err(TimeError::Ambiguous { reason: "the day or the month could come first", choices })
    }
}

/// Stores a part of a time, unless the text has already given that part.
fn set_once<T>(part: &mut Option<T>, value: T) -> Result<(), TimeError> {
    if part.replace(value).is_some() { Err(TimeError::Syntax) } else { Ok(()) }
}

/// The parts of a date and time that a text names.
#[derive(Debug, Default)]
struct CalendarTime {
    time: Time,
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    /// The day of the week, with 0 for Monday.
    weekday: Option<i8>,
    days_ago: Option<usize>,
    offset: Option<Offset>,
    /// The name or abbreviation of a time zone.
    zone: Option<String>,
}

impl CalendarTime {
    fn parse(text: &str) -> Result<Self, TimeError> {
        let mut parts = Self::default();
        let Some(found) = TIME_OF_DAY.captures(text) else {
            let is_date = parts.read_words(text).is_ok()
                && (parts.month.is_some() || parts.weekday.is_some() || parts.days_ago.is_some());
            return Err(if is_date { TimeError::NoTimeOfDay } else { TimeError::Syntax });
        };
        let group = |index| found.get(index).map(|group| group.as_str());
        let field = |index| group(index).and_then(number::<i8>).unwrap_or(0);
        let hour = match group(6).or(group(7)) {
            Some(_) if !(1..=12).contains(&field(2)) => return Err(TimeError::OutOfRange),
            Some(half) => field(2) % 12 + if half.eq_ignore_ascii_case("p") { 12 } else { 0 },
            None => field(2),
        };
        let nanoseconds = i32::from(group(5).and_then(milliseconds).unwrap_or(0)) * 1_000_000;
        parts.time = Time::new(hour, field(3), field(4), nanoseconds).map_err(|_| TimeError::OutOfRange)?;
        let whole = found.get(0).ok_or(TimeError::Syntax)?;
        let (before, after) = (&text[..whole.start() + group(1).map_or(0, str::len)], &text[whole.end()..]);
        if after.starts_with(|next: char| next.is_ascii_digit()) {
            return Err(TimeError::Syntax);
        }
        parts.read_words(before)?;
        parts.read_words(after)?;
        Ok(parts)
    }

    fn read_words(&mut self, text: &str) -> Result<(), TimeError> {
        for original in text.split([' ', ',', '[', ']']).filter(|word| !word.is_empty()) {
            let word = original.to_ascii_lowercase();
            let ordinal = ["st", "nd", "rd", "th", "."].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(&word);
            if ["at", "on", "of"].contains(&word.as_str()) {
                continue;
            } else if let Some(days) = ["today", "yesterday"].iter().position(|name| *name == word) {
                set_once(&mut self.days_ago, days)?;
            } else if let Some(weekday) = find_name(&WEEKDAYS, &word) {
                set_once(&mut self.weekday, weekday)?;
            } else if let Some(month) = find_name(&MONTHS, &word) {
                set_once(&mut self.month, month + 1)?;
            } else if let Some(year) = number(&word).filter(|_| word.len() == 4) {
                set_once(&mut self.year, year)?;
            } else if let Some(day) = number(ordinal).filter(|_| ordinal.len() <= 2) {
                set_once(&mut self.day, day)?;
            } else if let Some(offset) = parse_offset(&word) {
                // Go prints `+0000 UTC`.
                if self.offset.replace(offset).is_some_and(|earlier| earlier != offset) {
                    return Err(TimeError::Syntax);
                }
            } else if let Some((year, month, day)) = parse_numeric_date(&word)? {
                set_once(&mut self.year, year)?;
                set_once(&mut self.month, month)?;
                set_once(&mut self.day, day)?;
            } else if word.starts_with(|first: char| first.is_ascii_alphabetic()) {
                set_once(&mut self.zone, original.to_owned())?;
            } else {
                return Err(TimeError::Syntax);
            }
        }
        Ok(())
    }

    /// Returns the instant. A missing date or year is the latest that is not in the future.
    fn resolve(&self, now: Timestamp, local: &TimeZone) -> Result<Timestamp, TimeError> {
        let (zone, abbreviation) = self.time_zone(now, local)?;
        let civil = self.date(zone.to_datetime(now))?.to_datetime(self.time);
        let ambiguous = |reason, offsets: [Offset; 2]| TimeError::Ambiguous {
            reason,
            choices: offsets.map(|offset| format_with_offset(civil, offset)),
        };
        let offset = match (zone.to_ambiguous_timestamp(civil).offset(), abbreviation) {
            (AmbiguousOffset::Gap { before, after }, _) => {
                return Err(ambiguous("the clocks skipped this time when they were put forward", [after, before]));
            }
            (AmbiguousOffset::Fold { before, after }, None) => {
                return Err(ambiguous("this time occurred twice, as the clocks were put back", [before, after]));
            }
            (AmbiguousOffset::Fold { before, after }, Some(named)) if named == before || named == after => named,
            (AmbiguousOffset::Unambiguous { offset } | AmbiguousOffset::Fold { before: offset, .. }, named) => {
                // People write CET in summer too, and mean the time on the wall.
                if let Some(named) = named.filter(|named| *named != offset) {
                    return Err(ambiguous("this zone abbreviation was not in effect on that date", [offset, named]));
                }
                offset
            }
        };
        offset.to_timestamp(civil).map_err(|_| TimeError::OutOfRange)
    }

    /// Returns the time zone, and the offset of the abbreviation if the text has one.
    fn time_zone(&self, now: Timestamp, local: &TimeZone) -> Result<(TimeZone, Option<Offset>), TimeError> {
        let Some(name) = &self.zone else {
            return Ok((self.offset.map_or_else(|| local.clone(), TimeZone::fixed), None));
        };
        let is_abbreviation = name.len() <= 5 && name.bytes().all(|byte| byte.is_ascii_alphabetic());
        let unknown = || TimeError::UnknownZone(name.clone());
        if let Some(offset) = self.offset {
            // The offset is exact, so a zone beside it is only a comment. A mistyped word is not.
            let is_zone = (is_abbreviation && *name == name.to_ascii_uppercase()) || TimeZone::get(name).is_ok();
            return if is_zone { Ok((TimeZone::fixed(offset), None)) } else { Err(unknown()) };
        }
        let seasons = std::iter::once(now).chain(local.preceding(now).take(2).map(|change| change.timestamp()));
        let mut recent = seasons.filter(|at| now.as_second() - at.as_second() < 366 * 86_400);
        if let Some(at) = recent.find(|at| local.to_offset_info(*at).abbreviation().eq_ignore_ascii_case(name)) {
            return Ok((local.clone(), Some(local.to_offset(at))));
        }
        if let Some((_, minutes, zone)) = ABBREVIATIONS.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name)) {
            let offset = Offset::from_seconds(minutes * 60).map_err(|_| unknown())?;
            return Ok((TimeZone::get(zone).unwrap_or(TimeZone::fixed(offset)), Some(offset)));
        }
        Ok((TimeZone::get(name).map_err(|_| unknown())?, None))
    }

    /// Returns the date, given the current time in the same zone.
    fn date(&self, now: DateTime) -> Result<Date, TimeError> {
        let mut earlier_days = std::iter::successors(Some(now.date()), |date| date.yesterday().ok());
        let is_past = |date: &Date| date.to_datetime(self.time) <= now;
        let has_weekday = |date: &Date| self.weekday.is_none_or(|day| day == date.weekday().to_monday_zero_offset());
        let date = match (self.year, self.month, self.day, self.days_ago) {
            (Some(year), Some(month), Some(day), None) => Date::new(year, month, day).ok(),
            (None, Some(month), Some(day), None) => {
                [0, 1].into_iter().filter_map(|back| Date::new(now.year() - back, month, day).ok()).find(is_past)
            }
            (None, None, None, Some(days)) => earlier_days.nth(days),
            (None, None, None, None) => earlier_days.find(|date| is_past(date) && has_weekday(date)),
            _ => return Err(TimeError::Syntax),
        };
        let date = date.ok_or(TimeError::OutOfRange)?;
        match self.weekday.filter(|_| !has_weekday(&date)) {
            Some(day) => Err(TimeError::WrongWeekday(WEEKDAYS[usize::from(day.unsigned_abs())])),
            None => Ok(date),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tuesday, 2026-11-03 12:00:00 UTC.
    const NOW: u64 = 1_793_707_200_000;

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    fn read(text: &str) -> String {
        parse_at(text, NOW, &berlin()).map_or_else(|error| error.to_string(), |at| format_in(at, &TimeZone::UTC))
    }

    #[test]
    fn one_instant_is_understood_in_every_common_spelling() {
        for text in [
            "2026-03-01 14:05",
            " 2026-03-01\u{a0} 14:05:00\r\n",
            "'2026-03-01 14:05:00+01'",
            "2026-03-01T13:05:00Z",
            "2026-03-01t13:05z",
            "2026-03-01T08:05:00.000\u{2212}05:00",
            "2026-03-01T14:05:00+01:00[Europe/Berlin]",
            "2026-03-01 18:35 +0530",
            "2026-03-01 14:05:00 +0100 CET",
            "2026-03-01 13:05:00 +0000 UTC",
            "2026-03-01 13:05:00.000412 UTC",
            "2026-03-01 15:05 UTC+2",
            "2026-03-01 14:05 cet",
            "2026-03-01 8:05 EST",
            "2026-03-01 22:05 Asia/Tokyo",
            "2026/3/1 2:05 PM",
            "1.3.2026, 14:05",
            "14:05 2026-03-01",
            "March 1st, 2026 at 2:05 p.m.",
            "Mar 01 14:05:00",
            "Sun Mar  1 13:05:00 UTC 2026",
            "Sun, 01 Mar 2026 13:05:00 GMT",
            "Sun 2026-03-01 14:05:00 CET",
            "@1772370300",
        ] {
            assert_eq!(read(text), "2026-03-01 13:05:00 UTC", "{text}");
        }
    }

    #[test]
    fn relative_times_count_back_from_now() {
        for (text, expected) in [
            ("now", "2026-11-03 12:00:00"),
            ("10 minutes ago", "2026-11-03 11:50:00"),
            ("An hour ago", "2026-11-03 11:00:00"),
            ("1 hour and 30 minutes ago", "2026-11-03 10:30:00"),
            ("1.5s ago", "2026-11-03 11:59:58.500"),
            ("yesterday 14:05", "2026-11-02 13:05:00"),
            ("today at 12am", "2026-11-02 23:00:00"),
            ("12:59:59,25", "2026-11-03 11:59:59.250"),
            ("13:01", "2026-11-02 12:01:00"),
            ("Friday 9am UTC", "2026-10-30 09:00:00"),
            ("tuesday 14:00", "2026-10-27 13:00:00"),
            ("Dec 24 18:00", "2025-12-24 17:00:00"),
            ("25/10/2026 02:30 CEST", "2026-10-25 00:30:00"),
            ("10/25/2026 02:30 CET", "2026-10-25 01:30:00"),
        ] {
            assert_eq!(read(text), format!("{expected} UTC"), "{text}");
        }
    }

    #[test]
    fn doubtful_times_are_refused_with_the_choices() {
        for (text, expected) in [
            ("2026-10-25 02:30", r#"put back; write "2026-10-25 02:30:00+02:00" or "2026-10-25 02:30:00+01:00""#),
            ("2026-03-29 02:30", r#"forward; write "2026-03-29 02:30:00+02:00" or "2026-03-29 02:30:00+01:00""#),
            ("2026-07-01 14:05 CET", r#"that date; write "2026-07-01 14:05:00+02:00" or "2026-07-01 14:05:00+01:00""#),
            ("01/02/2026 14:05", r#"write "2026-02-01" or "2026-01-02""#),
            ("2026-03-01 14:05 IST", "names several time zones"),
            ("yesterdy 14:05+01", "`yesterdy` is unknown"),
            ("2026-03-01", "time of day is missing"),
            ("yesterday", "time of day is missing"),
            ("2026-02-30 14:05", "no such date"),
            ("2026-03-01 24:00", "no such date"),
            ("2026-03-01 14:05 pm", "no such date"),
            ("1969-12-31 12:00", "no such date"),
            ("Mon 2026-03-01 14:05", "not a monday"),
            ("today 13:01", "2026-11-03 12:01:00 UTC (2026-11-03 13:01:00 CET) is in the future"),
            ("10 ago", "the unit is missing"),
            ("10 minutes", "write a time like"),
            ("Mar 14:051", "write a time like"),
            ("1/3/26 14:05", "write a time like"),
            ("", "write a time like"),
        ] {
            assert!(read(text).contains(expected), "{text}: {}", read(text));
        }
    }

    #[test]
    fn printed_times_parse_back_and_damaged_ones_never_panic() {
        let zones = ["CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0", "IST-5:30", "<-03>3", "UTC0"];
        for seed in 0..1000_u64 {
            let mut stream = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
            let mut below = |limit: usize| {
                let mut bytes = [0; size_of::<usize>()];
                stream.fill(&mut bytes);
                usize::from_le_bytes(bytes) % limit
            };
            let zone = TimeZone::posix(zones[below(zones.len())]).unwrap();
            // Half of the times are near the end of summer time in Europe.
            let at = if below(2) == 0 {
                NOW - below(365 * 86_400_000) as u64
            } else {
                1_792_882_800_000 + below(14_400_000) as u64
            };
            let (civil, info) = (zone.to_datetime(timestamp(at)), zone.to_offset_info(timestamp(at)));
            let texts = [
                format_in(at, &zone),
                format_with_offset(civil, info.offset()),
                format!("{} {}", format_civil(civil), info.abbreviation()),
                format!("{} {}", civil.strftime("%A, %B %-d %Y %-I:%M:%S%.3f %p"), info.abbreviation()),
                timestamp(at).to_string(),
                format!("{} ms ago", NOW - at),
            ];
            for text in &texts {
                assert_eq!(parse_at(text, NOW, &zone), Ok(at), "seed {seed}: {text}");
            }
            match parse_at(&format_civil(civil), NOW, &zone) {
                Err(TimeError::Ambiguous { choices, .. }) => assert!(choices.contains(&texts[1]), "seed {seed}"),
                other => assert_eq!(other, Ok(at), "seed {seed}"),
            }
            let mut damaged: Vec<char> = texts[below(texts.len())].chars().collect();
            for _ in 0..=below(3) {
                let position = below(damaged.len());
                damaged[position] = ['9', '0', ':', '-', '+', ' ', 'é', '.', '/', 'T', '@'][below(11)];
            }
            let damaged: String = damaged.into_iter().collect();
            assert!(parse_at(&damaged, NOW, &zone).ok().is_none_or(|at| at <= NOW), "seed {seed}: {damaged}");
        }
    }
}
