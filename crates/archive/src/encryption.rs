//! Public-key encryption of archive objects in the [age](https://age-encryption.org) format.

use std::{
    collections::BTreeSet,
    fmt,
    io::{self, BufReader, ErrorKind, Read, Write},
    path::Path,
    str::FromStr,
    sync::Arc,
};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, pq};
use pontoon_archive_rules::{Protection, Recipients};
use pontoon_cli_support::{login, terminal::failure::Failure};

/// The error kind used when none of the private keys can decrypt an object.
pub(crate) const NO_KEY: ErrorKind = ErrorKind::InvalidInput;

/// An age public key, either post-quantum (`age1pq1...`) or classic (`age1...`).
#[derive(Clone)]
pub struct PublicKey {
    recipient: Arc<dyn Recipient + Send + Sync>,
    protection: Protection,
    text: String,
}

impl FromStr for PublicKey {
    type Err = &'static str;

    #[allow(deprecated, reason = "age-keygen makes classic keys, unless it's new and gets -pq")]
    fn from_str(text: &str) -> Result<PublicKey, &'static str> {
        let (recipient, protection): (Arc<dyn Recipient + Send + Sync>, _) =
            match (text.parse::<pq::Recipient>(), text.parse::<age::x25519::Recipient>()) {
                (Ok(key), _) => (Arc::new(key), Protection::PostQuantum),
                (_, Ok(key)) => (Arc::new(key), Protection::Classic),
                _ => return Err("use a public key such as age1..., which `age-keygen -y FILE` prints"),
            };
        Ok(PublicKey { recipient, protection, text: text.to_ascii_lowercase() })
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PublicKey").finish_non_exhaustive()
    }
}

/// Returns the protection level and an order-independent fingerprint for a set of keys.
pub(crate) fn recipients(keys: &[PublicKey]) -> Recipients {
    let Some(protection) = keys.iter().map(|key| key.protection).min() else { return Recipients::default() };
    let texts: BTreeSet<&str> = keys.iter().map(|key| key.text.as_str()).collect();
    Recipients { protection, fingerprint: xxhash_rust::xxh3::xxh3_64(String::from_iter(texts).as_bytes()) }
}

/// Copies `input` to `output`, so that the owner of any of the keys can read it. Without keys, the
/// copy isn't encrypted.
pub(crate) fn encrypt(keys: &[PublicKey], mut input: impl Read, mut output: impl Write) -> io::Result<()> {
    if keys.is_empty() {
        return io::copy(&mut input, &mut output).map(drop);
    }
    let encryptor = Encryptor::with_recipients(keys.iter().map(|key| &*key.recipient as &dyn Recipient));
    let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(output)?;
    io::copy(&mut input, &mut encrypted)?;
    encrypted.finish().map(drop)
}

/// The private keys for reading an archive.
#[derive(Default)]
pub(crate) struct PrivateKeys(Vec<Box<dyn Identity + Send + Sync>>);

impl PrivateKeys {
    /// Reads an identity file written by `age-keygen`.
    pub(crate) fn read(file: &Path) -> Result<PrivateKeys, Failure> {
        let keys = login::read(file, |text| {
            let mut keys = Vec::new();
            for (number, line) in login::lines(text)?.into_iter().filter(|(_, line)| !login::is_comment(line))
            {
                let file = IdentityFile::from_buffer(line.as_bytes()).ok();
                keys.extend(file.and_then(|file| file.into_identities().ok()).ok_or(format!(
                    "line {number} must be a comment, or a whole private key as written by age-keygen"
                ))?);
            }
            if keys.is_empty() {
                Err("it's empty: use the file that age-keygen has written".to_string())
            } else {
                Ok(keys)
            }
        });
        keys.map(PrivateKeys).map_err(|error| Failure::new(format_args!("--identity-file: {error}")))
    }

    pub(crate) fn decrypt<'a>(&self, input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        if self.0.is_empty() {
            return Err(io::Error::new(
                NO_KEY,
                "it's encrypted: provide the private key with --identity-file",
            ));
        }
        let keys = self.0.iter().map(|key| &**key as &dyn Identity);
        match Decryptor::new_buffered(BufReader::new(input)).and_then(|decryptor| decryptor.decrypt(keys)) {
            Ok(plain) => Ok(Box::new(plain)),
            Err(DecryptError::NoMatchingKeys) => Err(io::Error::new(
                NO_KEY,
                "no key in --identity-file can decrypt it: add the private key that matches the \
                 archiver's --encrypt-to",
            )),
            Err(DecryptError::Io(error)) => Err(error),
            Err(error) => Err(io::Error::new(ErrorKind::InvalidData, format!("it's corrupt ({error})"))),
        }
    }
}
