//! Encrypts objects to public keys, in the format of [age](https://age-encryption.org).

use std::{
    fmt,
    io::{self, BufReader, ErrorKind, Read, Write},
    path::Path,
    str::FromStr,
    sync::Arc,
};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, pq};
use pontoon_cli_support::{remote::access::read, terminal::failure::Failure};

/// A post-quantum key (`age1pq1...`), or a classic one (`age1...`).
#[derive(Clone)]
pub struct PublicKey(Arc<dyn Recipient + Send + Sync>);

impl FromStr for PublicKey {
    type Err = &'static str;

    #[allow(deprecated, reason = "age-keygen makes classic keys, unless it's new and gets -pq")]
    fn from_str(text: &str) -> Result<PublicKey, &'static str> {
        let classic = || Some(PublicKey(Arc::new(text.parse::<age::x25519::Recipient>().ok()?)));
        let key = text.parse::<pq::Recipient>().ok().map(|key| PublicKey(Arc::new(key))).or_else(classic);
        key.ok_or("use a public key such as age1..., which `age-keygen -y FILE` prints")
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PublicKey").finish_non_exhaustive()
    }
}

/// Copies `input` to `output`, so that the owner of any of the keys can read it. Without keys, the
/// copy isn't encrypted.
pub(crate) fn encrypt(keys: &[PublicKey], mut input: impl Read, mut output: impl Write) -> io::Result<()> {
    if keys.is_empty() {
        return io::copy(&mut input, &mut output).map(drop);
    }
    let encryptor = Encryptor::with_recipients(keys.iter().map(|key| &*key.0 as &dyn Recipient));
    let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(output)?;
    io::copy(&mut input, &mut encrypted)?;
    encrypted.finish().map(drop)
}

/// The private keys for reading an archive.
#[derive(Default)]
pub(crate) struct PrivateKeys(Vec<Box<dyn Identity + Send + Sync>>);

impl PrivateKeys {
    /// Reads a file of `age-keygen`.
    pub(crate) fn read(file: &Path) -> Result<PrivateKeys, Failure> {
        read("--identity-file", file, |text| {
            let file = IdentityFile::from_buffer(text).map_err(|error| error.to_string())?;
            file.into_identities().map(PrivateKeys).map_err(|error| error.to_string())
        })
    }

    pub(crate) fn decrypt<'a>(&self, input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        if self.0.is_empty() {
            return Err(io::Error::other("it's encrypted: name the private key with --identity-file"));
        }
        let keys = self.0.iter().map(|key| &**key as &dyn Identity);
        match Decryptor::new_buffered(BufReader::new(input)).and_then(|decryptor| decryptor.decrypt(keys)) {
            Ok(plain) => Ok(Box::new(plain)),
            Err(DecryptError::NoMatchingKeys) => Err(io::Error::other(
                "--identity-file doesn't decrypt it: add the private key of the archiver's --encrypt-to",
            )),
            Err(DecryptError::Io(error)) => Err(error),
            Err(error) => Err(io::Error::new(ErrorKind::InvalidData, format!("it's damaged ({error})"))),
        }
    }
}
