//! The parser for chaos schedules. It reports all errors at once, each with its line number and the expected syntax.

use std::time::Duration;

use hasup_base::host_clock::DRIFT_PPM_MAX;
use hasup_base::types::text::{PROBLEMS_MAX, shorten};
use hasup_base::types::units::{parse_duration, parse_size};

use super::{
    AddressingMode, Breakage, ChaosFault, DiskFault, ExpectationInterval, ExpectedWrites, FaultTarget, HOSTS_MAX,
    NodeProcess, PacketDirection, STATEMENTS, Schedule, ScheduleError, ScheduleStep, TARGET_KEYWORDS, suggest,
};
use crate::consul::{self, AgentOperation};
use crate::features::{Feature, FeatureStep, LostObject, Operation};
use crate::kinds::{FAULT_SPECS, FaultSpec, ScheduleStepKind};
use crate::layout::{self, ZoneSizes};
use crate::link_fault::LinkFault;

/// Parses a schedule. Steps that no run could execute are errors unless `allows_ineffective_steps` is set.
pub(crate) fn parse_with_leniency(
    text: &str,
    hosts: &[&str],
    allows_ineffective_steps: bool,
) -> Result<Schedule, ScheduleError> {
    let mut draft = PartialSchedule { allows_ineffective_steps, ..PartialSchedule::default() };
    let mut end_line = 0;
    let mut problems = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        if words.is_empty() {
            continue;
        }
        let read = draft.parse_statement(&words, hosts);
        if words[0] == "end" && (read.is_ok() || end_line == 0) {
            end_line = index + 1;
        }
        if let Err(problem) = read {
            let problem = suggest::suggest_correction(&words, hosts).unwrap_or(problem);
            if problems.len() == PROBLEMS_MAX {
                problems.push(format!("line {}: too many problems; the rest was not read", index + 1));
                return Err(ScheduleError(problems));
            }
            problems.push(format!("line {}: {}", index + 1, shorten(&problem)));
        }
    }
    let PartialSchedule { mut schedule, end, .. } = draft;
    if schedule.addresses != AddressingMode::Names
        && schedule.has_fault_kind(|kind| kind == ScheduleStepKind::Readdress)
    {
        problems.push("`readdress` requires hosts that address each other by name: add `addresses names`".to_owned());
    }
    schedule.steps.sort_by_key(|step| step.at);
    if schedule.steps.iter().any(|step| matches!(step.fault, ChaosFault::Feature(step) if step.needs_backups())) {
        schedule.features.insert(Feature::Backups);
    }
    if schedule.no_postgres {
        problems.extend(find_uses_of_database(&schedule));
    }
    problems.extend(consul::find_misfits(&schedule));
    problems.extend(layout::find_misfits(&schedule, hosts.len()));
    if !allows_ineffective_steps {
        problems.extend(find_contradictions(&schedule));
    }
    let stretches = schedule.expectations.iter().map(|stretch| stretch.until);
    let last = schedule.steps.iter().map(|step| step.at).chain(stretches).max();
    match (end, last) {
        (Some(end), Some(last)) if last > end => {
            problems.push(format!(
                "line {end_line}: `end {}s` is earlier than another statement, which refers to {}s",
                end.as_secs_f64(),
                last.as_secs_f64()
            ));
        }
        (None, _) if end_line == 0 => {
            problems.push("there is no `end TIME`: specify when the faults end, such as `end 60s`".to_owned());
        }
        _ => {}
    }
    if problems.is_empty() {
        Ok(Schedule { end: end.unwrap_or_default(), ..schedule })
    } else {
        Err(ScheduleError(problems))
    }
}

/// A partially parsed schedule.
#[derive(Default)]
pub(crate) struct PartialSchedule {
    schedule: Schedule,
    end: Option<Duration>,
    /// Whether steps that can never have an effect are accepted.
    allows_ineffective_steps: bool,
}

impl PartialSchedule {
    /// Parses one statement and adds it to the schedule. `words` must not be empty.
    pub(crate) fn parse_statement(&mut self, words: &[&str], hosts: &[&str]) -> Result<(), String> {
        let schedule = &mut self.schedule;
        match words {
            ["end", at] => {
                let at = parse_schedule_duration(at)?;
                if self.end.is_some() {
                    return Err("duplicate `end`; keep only one".to_owned());
                }
                self.end = Some(at);
            }
            ["at", _, "ring", ..] if hosts.len() < 4 && !self.allows_ineffective_steps => {
                return Err(
                    "`ring` has no effect on three hosts, which are all neighbours; use at least four (`--hosts 4`)"
                        .to_owned(),
                );
            }
            ["at", at, rest @ ..] => schedule.steps.push(parse_step(parse_schedule_duration(at)?, rest, hosts)?),
            [word, from, until] if ExpectedWrites::from_keyword(word).is_some() => {
                schedule.expectations.push(parse_expectation(word, from, until)?);
            }
            ["option", option] if option.contains('=') => schedule.options.push((*option).to_owned()),
            ["form", names @ ..] if !names.is_empty() => {
                if let Some(name) = names.iter().find(|name| !hosts.contains(name)) {
                    return Err(format!("`{name}` is not a host; choose from {}", hosts.join(", ")));
                }
                schedule.form.extend(names.iter().map(|name| (*name).to_owned()));
            }
            ["zones", sizes] => {
                let parsed = sizes.parse::<ZoneSizes>().map_err(|error| format!("`{sizes}` is not a layout; {error}"));
                schedule.layout.zones = Some(parsed?);
            }
            ["replicas", number] => match number.parse() {
                Ok(number @ 1..HOSTS_MAX) => schedule.layout.replicas = number,
                _ => return Err(format!("`{number}` is not a valid number of replicas; use 1 to {}", HOSTS_MAX - 1)),
            },
            ["addresses", "ipv4"] => schedule.addresses = AddressingMode::Ipv4,
            ["addresses", "ipv6"] => schedule.addresses = AddressingMode::Ipv6,
            ["addresses", "names"] => schedule.addresses = AddressingMode::Names,
            ["addresses", "translated"] => schedule.addresses = AddressingMode::Translated,
            ["no-postgres"] => schedule.no_postgres = true,
            ["consul"] => schedule.consul = true,
            ["features", names @ ..] if !names.is_empty() => {
                let known = Feature::ALL.map(Feature::keyword).join(", ");
                for name in names {
                    let feature = Feature::from_keyword(name);
                    schedule.features.insert(feature.ok_or(format!("`{name}` is not a feature; use {known}"))?);
                }
            }
            ["disks"] => schedule.disks = true,
            ["pace", every] => schedule.pace = Some(parse_write_interval(every)?),
            ["lossy"] => schedule.lossy = true,
            ["aside", rows] => schedule.aside = usize::try_from(parse_count(rows)?).ok(),
            ["unmoved"] => schedule.unmoved = true,
            ["rewound"] => schedule.rewound = true,
            ["lenient"] => schedule.lenient = true,
            words => return Err(invalid_statement_message(words.first().copied().unwrap_or_default())),
        }
        Ok(())
    }
}

/// Returns an error message for each step or statement that a cluster without PostgreSQL cannot run.
pub(crate) fn find_uses_of_database(schedule: &Schedule) -> Vec<String> {
    let steps = schedule.steps.iter().filter(|step| step.fault.needs_database()).map(ToString::to_string);
    let statements = [("lossy", schedule.lossy), ("aside", schedule.aside.is_some()), ("rewound", schedule.rewound)];
    let statements = statements.into_iter().chain([
        ("features", !schedule.features.is_empty()),
        ("zones", schedule.layout.zones.is_some()),
        ("replicas", schedule.layout.replicas > 0),
    ]);
    let statements = statements.filter(|(_, is_used)| *is_used).map(|(word, _)| word.to_owned());
    let message = |text| format!("`{text}` needs a database, and this cluster has none: remove it");
    steps.chain(statements).take(PROBLEMS_MAX).map(message).collect()
}

/// Returns an error message for each step or expectation that no run could execute or satisfy.
fn find_contradictions(schedule: &Schedule) -> Vec<String> {
    let alone = schedule.steps.iter().filter(|step| {
        matches!((&step.fault, &step.target), (ChaosFault::Part(FaultTarget::Host(other)), FaultTarget::Host(host)) if other == host)
    });
    let mut found: Vec<String> =
        alone.map(|step| format!("`{step}`: a host cannot be partitioned from itself")).take(PROBLEMS_MAX).collect();
    let of = |is_silent: bool| {
        schedule.expectations.iter().filter(move |it| (it.expects == ExpectedWrites::Silent) == is_silent)
    };
    for silent in of(true) {
        for writes in of(false).filter(|it| it.from >= silent.from && it.until <= silent.until) {
            if found.len() == PROBLEMS_MAX {
                return found;
            }
            let told = |stretch: &ExpectationInterval| {
                format!("from {} s to {} s", stretch.from.as_secs_f64(), stretch.until.as_secs_f64())
            };
            found.push(format!("writes are expected {}, within the silence {}", told(writes), told(silent)));
        }
    }
    found
}

/// Returns the error message for a line that starts with `word` but is not a valid statement.
fn invalid_statement_message(word: &str) -> String {
    if word == "at" {
        return "no time is given; write `at TIME FAULT [HOST]`".to_owned();
    }
    if let Some((form, _)) = STATEMENTS.iter().find(|(form, _)| form.split(' ').next() == Some(word)) {
        return format!("wrong syntax for `{word}`; write `{form}`");
    }
    let known: Vec<String> = STATEMENTS.iter().map(|(form, _)| format!("`{form}`")).collect();
    format!("`{word}` is not a statement; use `at TIME FAULT [HOST]`, {}", known.join(", "))
}

fn parse_expectation(word: &str, from: &str, until: &str) -> Result<ExpectationInterval, String> {
    let (from, until) = (parse_schedule_duration(from)?, parse_schedule_duration(until)?);
    if from >= until {
        return Err(format!("the interval ends at {}s, which is not after its start", until.as_secs_f64()));
    }
    Ok(ExpectationInterval {
        from,
        until,
        expects: ExpectedWrites::from_keyword(word).ok_or_else(|| invalid_statement_message(word))?,
    })
}

fn parse_step(at: Duration, words: &[&str], hosts: &[&str]) -> Result<ScheduleStep, String> {
    let (row, mut rest) = parse_fault_kind(words)?;
    let word = row.keyword;
    let wrong = || format!("`{word}` needs {}, as `{}`", row.argument.description(), row.example);
    let mut argument = || {
        let (first, others) = rest.split_first().ok_or_else(wrong)?;
        rest = others;
        Ok::<&str, String>(first)
    };
    let fault = match row.kind {
        ScheduleStepKind::Crash => ChaosFault::Crash,
        ScheduleStepKind::Boot => ChaosFault::Boot,
        ScheduleStepKind::Cut => ChaosFault::Cut,
        ScheduleStepKind::Heal => ChaosFault::Heal,
        ScheduleStepKind::Pause => ChaosFault::Pause,
        ScheduleStepKind::Resume => ChaosFault::Resume,
        ScheduleStepKind::Switchover => ChaosFault::Switchover,
        ScheduleStepKind::Ring => ChaosFault::Ring,
        ScheduleStepKind::Clients => ChaosFault::Clients,
        ScheduleStepKind::Restart => ChaosFault::Restart,
        ScheduleStepKind::Stop => ChaosFault::Stop,
        ScheduleStepKind::Cancel => ChaosFault::Cancel,
        ScheduleStepKind::Upgrade => ChaosFault::Upgrade,
        ScheduleStepKind::Expire => ChaosFault::Expire,
        ScheduleStepKind::Readdress => ChaosFault::Readdress,
        ScheduleStepKind::AgentLeave => ChaosFault::Agent(AgentOperation::Leave),
        ScheduleStepKind::AgentReplace => ChaosFault::Agent(AgentOperation::Replace),
        ScheduleStepKind::AgentReload => ChaosFault::Agent(AgentOperation::Reload),
        ScheduleStepKind::AgentRekey => ChaosFault::Agent(AgentOperation::Rekey),
        ScheduleStepKind::Mark => ChaosFault::Mark(true),
        ScheduleStepKind::Unmark => ChaosFault::Mark(false),
        ScheduleStepKind::Remove => ChaosFault::Remove,
        ScheduleStepKind::Join => ChaosFault::Join,
        ScheduleStepKind::Recover => ChaosFault::Recover,
        ScheduleStepKind::Rejoin => ChaosFault::Rejoin,
        ScheduleStepKind::Oneway => ChaosFault::Oneway(match argument()? {
            "in" => PacketDirection::In,
            "out" => PacketDirection::Out,
            _ => return Err(wrong()),
        }),
        ScheduleStepKind::Loss => ChaosFault::Loss(parse_percent(argument()?)?),
        ScheduleStepKind::Delay | ScheduleStepKind::Reorder | ScheduleStepKind::Duplicate | ScheduleStepKind::Rate => {
            ChaosFault::Wire(LinkFault::parse(row.kind, argument()?).ok_or_else(wrong)??)
        }
        ScheduleStepKind::Kill => ChaosFault::Kill(match argument()? {
            "daemon" => NodeProcess::Daemon,
            "guard" => NodeProcess::Guard,
            "postgres" => NodeProcess::Postgres,
            _ => return Err(wrong()),
        }),
        ScheduleStepKind::Insert => ChaosFault::Insert(parse_count(argument()?)?),
        ScheduleStepKind::Split => {
            let (first, more) = rest.split_at_checked(1).ok_or_else(wrong)?;
            rest = first;
            ChaosFault::Split(more.iter().map(|name| parse_target(name, hosts)).collect::<Result<_, _>>()?)
        }
        ScheduleStepKind::DiskFull => ChaosFault::Disk(DiskFault::Full),
        ScheduleStepKind::DiskStuck => ChaosFault::Disk(DiskFault::Stuck),
        ScheduleStepKind::DiskReadonly => ChaosFault::Disk(DiskFault::Readonly),
        ScheduleStepKind::DiskSlow => ChaosFault::Disk(DiskFault::Slow),
        ScheduleStepKind::Starve => ChaosFault::Starve(parse_percent(argument()?)?),
        ScheduleStepKind::Squeeze => ChaosFault::Squeeze(parse_memory_size(argument()?)?),
        ScheduleStepKind::Connections => match parse_count(argument()?) {
            Ok(number @ 1..=10_000) => ChaosFault::Connections(number),
            _ => return Err(format!("`{word}` needs a number from 1 to 10000, as `{}`", row.example)),
        },
        ScheduleStepKind::Clock => ChaosFault::Clock(parse_clock_offset(argument()?)?),
        ScheduleStepKind::Drift => ChaosFault::Drift(parse_clock_drift(argument()?)?),
        ScheduleStepKind::BreakPage => ChaosFault::Break(Breakage::Page),
        ScheduleStepKind::BreakFile => ChaosFault::Break(Breakage::File),
        ScheduleStepKind::BreakReplay => ChaosFault::Break(Breakage::Replay),
        ScheduleStepKind::BreakLibrary => ChaosFault::Break(Breakage::Library),
        ScheduleStepKind::BreakMirror => ChaosFault::Break(Breakage::Mirror),
        ScheduleStepKind::BreakAddress => ChaosFault::Break(Breakage::Address),
        ScheduleStepKind::Order => {
            ChaosFault::Feature(FeatureStep::Order(Operation::from_keyword(argument()?).ok_or_else(wrong)?))
        }
        ScheduleStepKind::Interrupt => ChaosFault::Feature(FeatureStep::Interrupt),
        ScheduleStepKind::Await => ChaosFault::Feature(FeatureStep::Await),
        ScheduleStepKind::Replace => ChaosFault::Feature(FeatureStep::Replace),
        ScheduleStepKind::Snapshot => ChaosFault::Feature(FeatureStep::Snapshot),
        ScheduleStepKind::Revert => ChaosFault::Feature(FeatureStep::Revert),
        ScheduleStepKind::TargetHang => ChaosFault::Feature(FeatureStep::TargetHang),
        ScheduleStepKind::TargetFull => ChaosFault::Feature(FeatureStep::TargetFull),
        ScheduleStepKind::TargetLose => ChaosFault::Feature(FeatureStep::TargetLose(match argument()? {
            "wal" => LostObject::Wal,
            "backup" => LostObject::Backup,
            _ => return Err(wrong()),
        })),
        ScheduleStepKind::TargetRepair => ChaosFault::Feature(FeatureStep::TargetRepair),
        ScheduleStepKind::Part => {
            let [_, other] = *rest else { return Err(wrong()) };
            rest = &rest[..1];
            match parse_target(other, hosts)? {
                FaultTarget::ZoneOf(_) => return Err(format!("`{other}` is more than one host; use `split`")),
                other => ChaosFault::Part(other),
            }
        }
    };
    let is_cluster_wide = fault.is_cluster_wide();
    let victim = match rest {
        [] if is_cluster_wide => FaultTarget::All,
        _ if is_cluster_wide => return Err(format!("`{word}` applies to the whole cluster, and takes no host")),
        [] => {
            let none = || format!("no host is named; use {} or a host's name", target_keywords());
            parse_target(row.default_victim.ok_or_else(none)?, hosts)?
        }
        [name] => parse_target(name, hosts)?,
        [name, extra, ..] => {
            parse_target(name, hosts)?;
            return Err(format!("`{word}` takes one host, so `{extra}` is unexpected; write a step for each host"));
        }
    };
    Ok(ScheduleStep { at, fault, target: victim })
}

/// Looks up the fault kind named by the first one or two words of a step. Returns its specification and the remaining
/// words.
fn parse_fault_kind<'a>(words: &'a [&'a str]) -> Result<(&'static FaultSpec, &'a [&'a str]), String> {
    let (first, rest) = words.split_first().ok_or("no fault is named, as in `at 5s crash active`")?;
    let two = rest.split_first().map(|(second, rest)| (format!("{first} {second}"), rest));
    if let Some((Ok(kind), rest)) = two.map(|(word, rest)| (word.parse::<ScheduleStepKind>(), rest)) {
        return Ok((kind.spec(), rest));
    }
    let pairs: Vec<&FaultSpec> =
        FAULT_SPECS.iter().filter(|row| row.keyword.split_once(' ').is_some_and(|it| it.0 == *first)).collect();
    if let [others @ .., last] = pairs.as_slice() {
        let second = |row: &FaultSpec| format!("`{}`", &row.keyword[first.len() + 1..]);
        let others: Vec<String> = others.iter().map(|row| second(row)).collect();
        return Err(format!("`{first}` needs {} or {}, as `{}`", others.join(", "), second(last), pairs[0].example));
    }
    Ok((first.parse::<ScheduleStepKind>()?.spec(), rest))
}

fn parse_target(word: &str, hosts: &[&str]) -> Result<FaultTarget, String> {
    if let Some(member) = word.strip_prefix("zone:").filter(|member| !member.contains(':')) {
        return Ok(FaultTarget::ZoneOf(Box::new(parse_target(member, hosts)?)));
    }
    Ok(match word {
        "active" => FaultTarget::Active,
        "standby" => FaultTarget::Standby,
        "leader" => FaultTarget::Leader,
        "last" => FaultTarget::Last,
        "standbys" => FaultTarget::Standbys,
        "down" => FaultTarget::Down,
        "all" => FaultTarget::All,
        name if hosts.contains(&name) => FaultTarget::Host(name.to_owned()),
        name => {
            return Err(format!("`{name}` is not a host; use {} or one of {}", target_keywords(), hosts.join(", ")));
        }
    })
}

fn target_keywords() -> String {
    TARGET_KEYWORDS.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(", ")
}

/// Parses a duration of up to a day.
pub fn parse_schedule_duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("`{text}` is not a duration; use a number with ms, s, m or h, such as `1500ms`, `5s`, `2m`");
    // `at +5s` would be meant as five seconds after the previous step, which schedules cannot express.
    let span = parse_duration(text).ok().filter(|_| !text.starts_with('+')).ok_or_else(wrong)?;
    // A day is longer than any run, and keeps the arithmetic far from overflow.
    if span > Duration::from_secs(86_400) { Err(format!("`{text}` is too long; use at most 24h")) } else { Ok(span) }
}

/// Parses the interval between a client's writes: `1ms` to `1s`.
///
/// # Errors
/// Returns a message that states the valid range.
pub fn parse_write_interval(text: &str) -> Result<Duration, String> {
    let every = parse_schedule_duration(text)?;
    let is_right = (Duration::from_millis(1)..=Duration::from_secs(1)).contains(&every);
    is_right.then_some(every).ok_or_else(|| format!("`{text}` is not a valid pace; use 1ms to 1s"))
}

fn parse_count(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(number @ 1..=1_000_000) => Ok(number),
        _ => Err(format!("`{text}` is not a valid number of rows; use 1 to 1000000")),
    }
}

/// Parses a size and returns it in bytes, rounded down to whole mebibytes.
fn parse_memory_size(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("`{text}` is not a valid size; use a number with MB or GB from 16MB to 1024GB, such as `130MB`");
    let bytes = parse_size(text).ok().filter(|bytes| (16 << 20..=1 << 40).contains(bytes)).ok_or_else(wrong)?;
    // A schedule is printed in whole MB, and must parse to itself.
    Ok(bytes >> 20 << 20)
}

/// Parses a signed clock offset and returns it in milliseconds. A negative offset sets the clock back.
fn parse_clock_offset(text: &str) -> Result<i64, String> {
    let wrong = || {
        format!("`{text}` is not a valid clock offset; use a signed duration from 1s to 24h, such as `+1h` or `-10m`")
    };
    let (sign, time) = split_sign(text).ok_or_else(wrong)?;
    match i64::try_from(super::whole_millis(parse_schedule_duration(time)?)) {
        Ok(ms @ 1000..) => Ok(sign * ms),
        _ => Err(wrong()),
    }
}

/// Parses a signed clock drift in parts per million. A negative drift slows the clock.
fn parse_clock_drift(text: &str) -> Result<i64, String> {
    let wrong = || {
        format!(
            "`{text}` is not a valid drift; use a signed value from 10ppm to {DRIFT_PPM_MAX}ppm, such as `+2000ppm`"
        )
    };
    let (sign, number) = split_sign(text).ok_or_else(wrong)?;
    match number.strip_suffix("ppm").and_then(|number| number.parse::<i64>().ok()) {
        Some(ppm @ 10..=DRIFT_PPM_MAX) => Ok(sign * ppm),
        _ => Err(wrong()),
    }
}

/// Splits a leading `+` or `-` from `text` and returns it as 1 or -1. Returns `None` if there is no sign.
fn split_sign(text: &str) -> Option<(i64, &str)> {
    let ahead = text.strip_prefix('+').map(|rest| (1, rest));
    ahead.or_else(|| text.strip_prefix('-').map(|rest| (-1, rest)))
}

/// Parses a percentage from 1% to 100%.
pub fn parse_percent(text: &str) -> Result<u8, String> {
    let wrong = || format!("`{text}` is not a valid percentage; use 1% to 100%");
    let number: u8 = text.strip_suffix('%').ok_or_else(wrong)?.parse().map_err(|_| wrong())?;
    if (1..=100).contains(&number) { Ok(number) } else { Err(wrong()) }
}

#[cfg(test)]
mod tests {
    use super::super::*;

    const HOSTS: &[&str] = &["n1", "n2", "n3", "n4"];

    #[test]
    fn parses_schedule_and_sorts_steps() {
        let text =
            "# power loss\nat 12s boot\nat 5s crash active # now\n\nat 1500ms loss 20% n3\nat 20s heal\nend 1m\n";
        let schedule = Schedule::parse(text, HOSTS).unwrap();
        let printed: Vec<String> = schedule.steps.iter().map(ScheduleStep::to_string).collect();
        assert_eq!(
            printed,
            ["at 1500ms loss 20% n3", "at 5000ms crash active", "at 12000ms boot last", "at 20000ms heal all"]
        );
        assert_eq!(schedule.end, Duration::from_secs(60));
    }

    #[test]
    fn module_doc_example_is_valid_schedule() {
        let page = include_str!("lib.rs");
        let examples = page.split("```text").skip(1).filter_map(|rest| rest.split("```").next());
        let examples: Vec<String> = examples.map(|text| text.replace("//!", "")).collect();
        let schedules: Vec<Schedule> = examples.iter().map(|text| Schedule::parse(text, HOSTS).unwrap()).collect();
        assert_eq!(schedules.iter().map(|schedule| schedule.steps.len()).collect::<Vec<_>>(), [33, 3, 1, 1, 1, 1]);
        for schedule in schedules {
            assert_eq!(Schedule::parse(&schedule.to_string(), HOSTS), Ok(schedule), "printing and parsing round-trip");
        }
        let text = examples.concat();
        for (form, _) in STATEMENTS {
            let word = form.split(' ').next().unwrap();
            assert!(text.lines().any(|line| line.split_whitespace().next() == Some(word)), "it shows `{form}`");
        }
    }

    #[test]
    fn every_target_keyword_parses() {
        for (word, _) in TARGET_KEYWORDS {
            let schedule = Schedule::parse(&format!("zones 2+2\nat 1s cut {word}\nend 2s"), HOSTS).unwrap();
            assert_eq!(schedule.steps[0].target.to_string(), *word);
        }
    }

    #[test]
    fn printed_step_round_trips() {
        for text in [
            "oneway in active",
            "oneway out n1",
            "pause standby",
            "kill guard leader",
            "kill daemon n2",
            "cut all",
            "crash standbys",
            "boot down",
            "part n1 active",
            "split n1 standby",
            "ring all",
            "clients active",
            "delay 100ms+-50ms n1",
            "rate 2MB/s all",
            "mark n3",
            "unmark n3",
            "insert 10000 last",
            "remove n3",
            "join n3",
            "disk full active",
            "disk slow n2",
            "starve 5% active",
            "squeeze 130MB n3",
            "connections 2000 active",
            "clock +1h active",
            "clock -90500ms n2",
            "drift -2000ppm standby",
        ] {
            let schedule = Schedule::parse(&format!("at 5s {text}\nend 6s"), HOSTS).unwrap();
            let again = Schedule::parse(&format!("{}\nend 6s", schedule.steps[0]), HOSTS).unwrap();
            assert_eq!(schedule, again);
        }
    }

    #[test]
    fn reports_all_errors_with_line_numbers() {
        let text = "at 5 crash active\nat 5s explode n1\nat 5s cut n9\nat 5s cut\nat 5s oneway n1\nwhat\nat 5s loss 0% n1\nat 99999m cut n1";
        let ScheduleError(problems) = Schedule::parse(text, HOSTS).unwrap_err();
        assert_eq!(problems.len(), 9, "{problems:#?}");
        assert!(problems[0].starts_with("line 1: `5` is not a duration"));
        assert!(problems[2].contains("`n9` is not a host") && problems[2].contains("n1, n2, n3"));
        assert!(problems[3].contains("use active, standby, leader"), "{}", problems[3]);
        assert!(problems[5].starts_with("line 6: `what` is not a statement; use `at TIME FAULT [HOST]`, `end TIME`"));
        assert!(problems[8].contains("no `end TIME`"));
        let ScheduleError(problems) = Schedule::parse("silent 5s\nend 9s", HOSTS).unwrap_err();
        assert_eq!(problems, ["line 1: wrong syntax for `silent`; write `silent TIME TIME`"]);
        for bad in [
            "at 9s cut n1",
            "silent 6s 9s",
            "writes 3s 2s",
            "form n9",
            "form",
            "option x",
            "at 1s part n1",
            "lossy now",
            "aside 0",
            "at 1s insert n1",
            "at 1s insert",
            "addresses ipx",
            "at 1s disk n1",
            "at 1s disk sick n1",
            "at 1s disk full",
            "at 1s starve 0% n1",
            "at 1s squeeze 5 n1",
            "at 1s squeeze 1MB n1",
            "at 1s connections 10001 n1",
            "at +1s cut n1",
            "at 1s clock 1h n1",
            "at 1s clock +999ms n1",
            "at 1s clock +25h n1",
            "at 1s drift 2000ppm n1",
            "at 1s drift +2000 n1",
            "at 1s drift +9ppm n1",
            "at 1s drift -100001ppm n1",
        ] {
            assert!(Schedule::parse(&format!("{bad}\nend 5s"), HOSTS).is_err(), "{bad}");
        }
    }

    #[test]
    fn lenient_schedule_skips_only_faults_that_need_a_running_node() {
        let faults = "crash, boot, cut, heal, oneway in, oneway out, loss 5%, pause, resume, part n2, mark, unmark, insert 5, remove, join, \
                      split, ring, clients, delay 5ms, reorder 5ms, duplicate 5%, rate 1MB/s, \
                      kill daemon, kill guard, kill postgres, switchover, restart, stop, upgrade, \
                      expire, cancel, \
                      disk full, disk stuck, disk readonly, disk slow, starve 5%, squeeze 99MB, connections 9, \
                      clock +1h, drift -50ppm";
        let lines: String = faults.split(", ").map(|fault| format!("at 1s {fault} n1\n")).collect();
        let passed_over = |schedule: &Schedule| {
            let steps = schedule.steps.iter().filter(|step| schedule.skips_failed_fault(&step.fault));
            steps.map(|step| step.to_string().replace("at 1000ms ", "").replace(" n1", "")).collect::<Vec<_>>()
        };
        let lenient = Schedule::parse(&format!("{lines}lenient\nend 2s"), HOSTS).unwrap();
        assert_eq!(lenient.steps.len(), faults.split(", ").count());
        assert_eq!(
            passed_over(&lenient),
            [
                "kill daemon",
                "kill guard",
                "kill postgres",
                "switchover",
                "restart",
                "stop",
                "upgrade",
                "expire",
                "connections 9"
            ]
        );
        let strict = Schedule::parse(&format!("{lines}end 2s"), HOSTS).unwrap();
        assert!(passed_over(&strict).is_empty());
    }

    #[test]
    fn parses_random_schedules_of_earlier_releases() {
        let drawn = include_str!("drawn-by-0.1.0.chaos");
        let schedules: Vec<&str> = drawn.split("# seed ").skip(1).collect();
        assert!(schedules.len() >= 10 && drawn.contains("part n2 n2"));
        for text in schedules {
            let (seed, text) = text.split_once('\n').unwrap();
            for read in [Schedule::parse, Schedule::parse_from_report] {
                let read = read(text, &HOSTS[..3]).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                assert_eq!(read.to_string(), text, "seed {seed}");
            }
        }
    }

    #[test]
    fn ineffective_step_is_rejected_unless_lenient_or_from_report() {
        for step in ["ring n1", "part n1 n1"] {
            let text = format!("at 1s {step}\nend 2s");
            assert!(Schedule::parse(&text, &HOSTS[..3]).is_err(), "{step}");
            assert!(Schedule::parse(&format!("lenient  # passes it over\n{text}"), &HOSTS[..3]).is_ok(), "{step}");
            assert!(Schedule::parse_from_report(&text, &HOSTS[..3]).is_ok(), "{step}");
        }
        assert!(Schedule::parse_from_report("at 1s nonsense n1\nend 2s", HOSTS).is_err());
    }

    #[test]
    fn schedule_without_postgres_refuses_what_needs_a_database() {
        let parse = |text: &str| Schedule::parse(&format!("{text}\nend 9s"), &["n1", "n2", "n3"]);
        let plain = parse("at 1s kill daemon active\nno-postgres").unwrap();
        assert!(plain.no_postgres);
        assert_eq!(Schedule::parse(&plain.to_string(), &[]), Ok(plain));
        let steps =
            ["kill guard n1", "kill postgres n1", "cancel n1", "insert 5 n1", "connections 5 n1", "break page n1"];
        let steps = steps.map(|step| format!("at 1000ms {step}"));
        for text in steps.iter().map(String::as_str).chain(["lossy", "rewound"]) {
            let refusal =
                ScheduleError(vec![format!("`{text}` needs a database, and this cluster has none: remove it")]);
            assert_eq!(parse(&format!("lenient\n{text}\nno-postgres")), Err(refusal.clone()));
            assert_eq!(parse(text).unwrap().without_postgres(), Err(refusal));
        }
    }

    #[test]
    fn rejects_unsatisfiable_schedule() {
        let told = |text: &str| Schedule::parse(text, HOSTS).unwrap_err().to_string();
        let found = told("at 1s part n3 n3\nsilent 5s 8s\nwrites 6s 7s\nwrites 7s 9s\nend 3s");
        assert!(found.contains("a host cannot be partitioned from itself"), "{found}");
        assert!(found.contains("writes are expected from 6 s to 7 s, within the silence from 5 s to 8 s"), "{found}");
        assert!(found.contains("line 5: `end 3s` is earlier than") && found.contains("3 problem(s)"), "{found}");
    }

    #[test]
    fn parses_expectations_and_initial_members() {
        let text = "silent 1s 2s\nwrites 2s 3s\nsteady 3s 4s\noption durability=one_node\nform n1 n2\naddresses names\nlossy\naside 7\nrewound\nend 5s";
        let schedule = Schedule::parse(text, HOSTS).unwrap();
        let of = |from, until, expects| ExpectationInterval {
            from: Duration::from_secs(from),
            until: Duration::from_secs(until),
            expects,
        };
        assert_eq!(
            schedule.expectations,
            [of(1, 2, ExpectedWrites::Silent), of(2, 3, ExpectedWrites::Writes), of(3, 4, ExpectedWrites::Steady)]
        );
        assert_eq!(
            (schedule.options, schedule.form),
            (vec!["durability=one_node".to_owned()], vec!["n1".to_owned(), "n2".to_owned()])
        );
        assert_eq!(schedule.addresses, AddressingMode::Names);
        assert!(schedule.lossy && schedule.rewound && schedule.aside == Some(7));
    }

    #[test]
    fn accepts_same_units_as_settings() {
        let parse = |text: &str| Schedule::parse(text, HOSTS).unwrap();
        assert_eq!(parse("at 1m30s squeeze 0.5GiB n1\nend 2min"), parse("at 90s squeeze 512MB n1\nend 120s"));
    }

    #[test]
    fn error_for_large_invalid_file_is_short() {
        for text in ["no statement\n".repeat(20_000), "word ".repeat(100_000), "x".repeat(500_000)] {
            let message = Schedule::parse(&text, HOSTS).unwrap_err().to_string();
            assert!(message.contains("line 1: ") && message.len() < 30_000, "{}", message.len());
        }
    }
}
