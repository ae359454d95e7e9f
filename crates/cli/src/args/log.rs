//! The log options of the proxy and the archiver. A server's are settings, which a file can hold.

use clap::Args;

use crate::process::logging::{self, LogFormat};

#[derive(Debug, Args)]
pub struct LogArgs {
    /// Log level (error, warn, info, debug, trace, off), or a filter. Logs go to stderr
    #[arg(long, value_name = "FILTER", env = "PONTOON_LOG", default_value = logging::DEFAULT)]
    pub log_level: String,
    /// Log format
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        value_name = "text|json",
        env = "PONTOON_LOG_FORMAT",
        default_value = "text"
    )]
    pub log_format: LogFormat,
}
