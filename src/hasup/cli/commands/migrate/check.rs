//! `hasup migrate consul --check`: reports what would keep a Consul datacenter from working under hasup.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::cli::CliError;
use crate::cli::output::responses::OutputWriter;

/// The flags that locate a Consul agent and its configuration.
#[derive(Debug, Args)]
pub(super) struct CheckFlags {
    /// Directory with Consul's configuration files, may be repeated; default: /etc/consul.d
    #[arg(long, value_name = "DIR")]
    config_dir: Vec<PathBuf>,
    /// One of Consul's configuration files, may be repeated
    #[arg(long, value_name = "FILE")]
    config_file: Vec<PathBuf>,
    /// Address of Consul's HTTP API; default: CONSUL_HTTP_ADDR, or 127.0.0.1:8500. The token and the TLS settings
    /// come from Consul's environment variables, such as CONSUL_HTTP_TOKEN_FILE and CONSUL_CACERT
    #[arg(long, value_name = "ADDR")]
    http_addr: Option<String>,
}

pub(super) async fn run(_: &CheckFlags, _: OutputWriter) -> Result<ExitCode, CliError> {
    Err(CliError::Refused("this build cannot inspect Consul, so nothing was checked".to_owned()))
}
