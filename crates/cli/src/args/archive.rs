//! The options of `pontoon archive`.

use clap::Args;
use pontoon_archive::args::ArchiverArgs;

use super::log::LogArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Archives every write within about two seconds and takes a full base backup once a day, so `pontoon \
restore` can restore to any point in time. Writes never wait for the archiver. It resumes after any \
interruption, and it's safe to run two archivers with the same URL.

For S3, set AWS_REGION, and either set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or use an \
instance or pod role. For other S3-compatible services, also set AWS_ENDPOINT. The archiver's user \
needs the permissions +pontoon|status, +pontoon|backup, +pontoon|log and +pontoon|archived.

Examples:
  pontoon archive s3://backups/orders --retention 7d --servers db1:7001,db2:7001
  pontoon archive /mnt/backups/orders --retention 7d --encrypt-to age1...

On SIGTERM or SIGINT, the archiver uploads the entries it has already read and exits.")]
pub struct ArchiveArgs {
    #[command(flatten)]
    pub archiver: ArchiverArgs,
    #[command(flatten)]
    pub log: LogArgs,
}
