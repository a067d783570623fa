//! Logging setup. Logs go to standard error, where the journal or another supervisor collects them.

mod outputs;
mod renamed_targets;

use std::fmt;
use std::io::{self, IsTerminal};
use std::sync::OnceLock;

use hasup_base::config::{LogConfig, LogFormat};
use hasup_base::sys::journal::{self, JournalPriority};
use hasup_base::sys::log_tap::{self, TappedLogEvent};
use hasup_base::types::escape;
use hasup_consul_config::LogOutputs;
use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FmtSpan, Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, Layer, Registry, layer, reload};

use self::outputs::{RotatingFile, Syslog};

/// The handle through which [`set_level`] replaces the filter of the log.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// An error in setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The `log.level` filter is invalid.
    #[error(
        "log.level `{level}` is not valid. Nothing was started. Use a level like `info` or a filter like \
         `info,hasup=debug`"
    )]
    Filter {
        /// The filter as configured.
        level: String,
        #[source]
        source: tracing_subscriber::filter::ParseError,
    },
    /// Logging was already initialized.
    #[error("logs were set up twice")]
    AlreadyInitialized(#[source] tracing::subscriber::SetGlobalDefaultError),
}

/// Initializes logging to standard error in the format that `log` specifies. Must be called only once.
///
/// Lines for the journal carry a priority prefix and no colour or timestamp, since the journal adds its own.
///
/// # Errors
/// Fails if the filter is invalid or logging was already initialized.
pub fn init(log: &LogConfig) -> Result<(), TelemetryError> {
    init_with_outputs(log, &LogOutputs::default())
}

/// Like [`init`], and also logs to `outputs`. One that is unusable causes a warning, and is tried again for each line.
///
/// # Errors
/// As for [`init`].
pub fn init_with_outputs(log: &LogConfig, outputs: &LogOutputs) -> Result<(), TelemetryError> {
    let (filter, handle) = reload::Layer::new(parse_filter(&log.level)?);
    FILTER.set(handle).ok();
    let in_journal = journal::stderr_is_journal();
    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        // A failed write, as on a full disk, would be reported on standard error again and terminate the process.
        .log_internal_errors(false)
        .with_span_events(FmtSpan::NONE)
        .with_ansi(colour && !in_journal);
    let lines = match (log.format, in_journal) {
        (LogFormat::Json, true) => {
            let line = JournalFormat(Format::default().json());
            lines.json().event_format(line).boxed()
        }
        (LogFormat::Json, false) => lines.json().boxed(),
        (LogFormat::Text, true) => {
            let line = JournalFormat(Format::default().without_time().with_level(false).with_ansi(false));
            lines.fmt_fields(EscapedFields).event_format(line).boxed()
        }
        (LogFormat::Text, false) => lines.fmt_fields(EscapedFields).boxed(),
    };
    let (mut layers, mut warnings) = (vec![lines], Vec::new());
    if let Some(settings) = &outputs.file {
        let (file, path) = (RotatingFile::new(settings.clone()), settings.path.display());
        warnings.extend(file.append(b"").err().map(|error| format!("cannot write the `log_file` {path}: {error}")));
        layers.push(output_layer(file, log.format));
    }
    if let Some(facility) = outputs.syslog_facility {
        let opened = Syslog::new(facility).map(|syslog| layers.push(output_layer(syslog, log.format)));
        warnings
            .extend(opened.and_then(|()| Syslog::probe()).err().map(|error| format!("cannot log to syslog: {error}")));
    }
    let logs =
        tracing_subscriber::registry().with(layers.with_filter(filter)).with(LogTapLayer.with_filter(LogTapFilter));
    tracing::subscriber::set_global_default(logs).map_err(TelemetryError::AlreadyInitialized)?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(())
}

fn output_layer<W>(writer: W, format: LogFormat) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false).with_ansi(false);
    match format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Text => lines.fmt_fields(EscapedFields).boxed(),
    }
}

/// Changes the level of the log at run time.
///
/// # Errors
/// Fails if the filter is invalid.
pub fn set_level(level: &str) -> Result<(), TelemetryError> {
    let filter = parse_filter(level)?;
    if let Some(handle) = FILTER.get() {
        // This fails only if the subscriber is gone, and the global one never is.
        let _ = handle.reload(filter);
    }
    Ok(())
}

fn parse_filter(level: &str) -> Result<EnvFilter, TelemetryError> {
    let filter = EnvFilter::try_new(with_quiet_libraries(&renamed_targets::translate(level)))
        .map_err(|source| TelemetryError::Filter { level: level.to_owned(), source })?;
    // sled's informational messages are of no use to an operator.
    Ok(filter.add_directive("sled=warn".parse().expect("a constant directive is well formed")))
}

/// Formats an event's message and fields on one line with control characters escaped, because they may contain user
/// input.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        out.write_str(&escape::escape_multiline(&text).replace('\n', "\\n"))
    }
}

/// A tracing layer that forwards log events to external subscribers; see [`log_tap`].
struct LogTapLayer;

impl<S: Subscriber> Layer<S> for LogTapLayer {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        let metadata = event.metadata();
        let mut line = TappedLogEvent::now(*metadata.level(), metadata.target());
        event.record(&mut LineFieldVisitor(&mut line));
        log_tap::publish_log_event(line);
    }
}

/// The filter for the log tap: passes hasup's own events and libraries' errors, if a subscriber wants their level.
struct LogTapFilter;

impl LogTapFilter {
    fn wants(metadata: &Metadata<'_>) -> bool {
        let is_own = metadata.target().starts_with("hasup");
        metadata.is_event()
            && (is_own || *metadata.level() == Level::ERROR)
            && log_tap::has_subscriber(*metadata.level())
    }
}

impl<S> layer::Filter<S> for LogTapFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &layer::Context<'_, S>) -> bool {
        Self::wants(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if Self::wants(metadata) { Interest::always() } else { Interest::never() }
    }
}

/// A visitor that copies an event's fields into a log tap line.
struct LineFieldVisitor<'a>(&'a mut TappedLogEvent);

impl Visit for LineFieldVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        match field.name() {
            "message" => self.0.text = value,
            name => self.0.fields.push((name, value)),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

/// Formats a log line with the priority prefix that the journal parses, so that `journalctl -p warning` works.
struct JournalFormat<F>(F);

impl<F, S, N> FormatEvent<S, N> for JournalFormat<F>
where
    F: FormatEvent<S, N>,
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        self.0.format_event(context, Writer::new(&mut text), event)?;
        out.write_str(&journal::with_priority_prefix(journal_priority(*event.metadata().level()), &text))
    }
}

fn journal_priority(level: Level) -> JournalPriority {
    match level {
        Level::ERROR => JournalPriority::Error,
        Level::WARN => JournalPriority::Warning,
        Level::INFO => JournalPriority::Info,
        Level::DEBUG | Level::TRACE => JournalPriority::Debug,
    }
}

/// Appends directives to a log filter that silence openraft and sled, unless the filter already mentions openraft.
///
/// openraft logs every step, and warns of every Raft heartbeat that a dead peer misses. hasup itself logs what matters
/// to an operator, and reports a stopped Raft once instead of for each peer call or pending heartbeat. A failed change
/// of the membership is logged where it is retried.
fn with_quiet_libraries(level: &str) -> String {
    if level.contains("openraft") {
        level.to_owned()
    } else {
        format!(
            "{level},openraft=error,openraft::raft::raft_inner=off,openraft::raft::api::management=off,\
             openraft::core::heartbeat=off,sled=warn"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures_util::StreamExt;

    use super::*;

    #[derive(Clone, Default)]
    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        let lines = CapturedLog::default();
        let kept = lines.clone();
        let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || kept.clone());
        tracing::subscriber::with_default(log.fmt_fields(EscapedFields).finish(), || {
            tracing::warn!(path = %"a\u{1b}[2J\rb", "first\nforged");
        });
        let logged = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert!(logged.ends_with("first\\nforged path=a\\u{1b}[2J\\rb\n"), "{logged}");
    }

    #[test]
    fn each_line_for_the_journal_begins_with_its_priority() {
        let lines = CapturedLog::default();
        let kept = lines.clone();
        let plain = Format::default().without_time().with_level(false).with_target(false).with_ansi(false);
        let told = tracing_subscriber::fmt()
            .with_max_level(Level::TRACE)
            .with_writer(move || kept.clone())
            .event_format(JournalFormat(plain))
            .finish();
        tracing::subscriber::with_default(told, || {
            tracing::error!("a person must look");
            tracing::warn!("first\nsecond");
            tracing::info!(by = "x", "changed");
            tracing::debug!("the rest");
            tracing::trace!("of it");
        });
        let told = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let expected =
            ["<3>a person must look", "<4>first", "<4>second", "<6>changed by=\"x\"", "<7>the rest", "<7>of it"];
        assert_eq!(told.lines().collect::<Vec<_>>(), expected);
    }
    #[tokio::test]
    async fn log_tap_receives_events_below_the_log_level() {
        let kept = CapturedLog::default();
        let lines = kept.clone();
        let log =
            tracing_subscriber::fmt::layer().with_writer(move || lines.clone()).with_filter(EnvFilter::new("info"));
        let logs = tracing_subscriber::registry().with(log).with(LogTapLayer.with_filter(LogTapFilter));
        let _logs = tracing::subscriber::set_default(logs);
        let say = |number: u64| tracing::debug!(number, by = "x", "a detail");
        say(1);
        let mut heard = Box::pin(log_tap::subscribe_to_log(Level::DEBUG));
        say(2);
        let line = heard.next().await.unwrap();
        assert_eq!((line.level, line.text.as_str()), (Level::DEBUG, "a detail"));
        assert_eq!(line.fields, [("number", "2".to_owned()), ("by", "x".to_owned())]);
        assert!(kept.0.lock().unwrap().is_empty());
    }
}
