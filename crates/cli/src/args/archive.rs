//! The options of `pontoon archive`.

use clap::Args;
use pontoon_archive::args::ArchiverArgs;

use crate::process::logging::{self, LogFormat};

#[derive(Debug, Args)]
#[command(after_help = "\
Copies each write to the archive within about two seconds, and a base backup with all data once a day. \
`pontoon restore` then gives the data of any point in time. No write waits for the archiver. It continues \
after any interruption, and two archivers of the same URL do no harm.

S3 needs AWS_REGION, and either AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or the role of a machine or \
pod. For another server than AWS, set AWS_ENDPOINT. The archiver's user needs the permissions +pontoon|status, \
+pontoon|backup, +pontoon|log and +pontoon|archived.

Examples:
  pontoon archive s3://backups/orders --retention 7d --servers db1:7001,db2:7001,db3:7001
  pontoon archive /mnt/backups/orders --retention 7d --encrypt-to age1...

On SIGTERM or SIGINT, the archiver stores the entries that it has read, and exits.")]
pub struct ArchiveArgs {
    #[command(flatten)]
    pub archiver: ArchiverArgs,
    /// Log level (error, warn, info, debug, trace, off), or a filter. Logs go to stderr
    #[arg(long, value_name = "FILTER", env = "PONTOON_LOG", default_value = logging::DEFAULT)]
    pub log_level: String,
    /// Format of the log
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
