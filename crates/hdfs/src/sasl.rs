//! The DIGEST-MD5 handshake of a data transfer connection, which can also agree on AES keys.

use std::collections::VecDeque;
use std::io;

use aes::{Aes128, Aes192, Aes256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ctr::Ctr128BE;
use ctr::cipher::{KeyIvInit, StreamCipher};
use hadoop_native::security::DigestSaslSession;
use hadoop_native::security::sasl::SaslSession;
use prost::Message;

use crate::channel::{Channel, Cipher, Protection};
use crate::error::{malformed, to_io};
use crate::proto::{CipherOption, DataEncryptionKey, DataTransferEncryptorMessage, SUCCESS, Token};

const HANDSHAKE_MAGIC: u32 = 0xDEAD_BEEF;
const AES_CTR_SUITE: i32 = 2;

/// A DIGEST-MD5 login that the NameNode has issued.
pub(crate) struct Credentials {
    user: String,
    password: String,
}

impl Credentials {
    /// The login under `dfs.data.transfer.protection`.
    pub(crate) fn from_token(token: &Token) -> Self {
        Self { user: STANDARD.encode(&token.identifier), password: STANDARD.encode(&token.password) }
    }

    /// The login under `dfs.encrypt.data.transfer`.
    pub(crate) fn from_key(key: &DataEncryptionKey) -> Self {
        // The DataNode parses the id as a Java `int`.
        let user = format!("{} {} {}", key.id.cast_signed(), key.pool_id, STANDARD.encode(&key.nonce));
        Self { user, password: STANDARD.encode(&key.key) }
    }
}

/// Authenticates both sides, and enables the protection that the DataNode requires.
pub(crate) async fn handshake(channel: &mut Channel, credentials: Credentials) -> io::Result<()> {
    let Credentials { user, password } = credentials;
    let mut session = Box::new(DigestSaslSession::new("hdfs".to_owned(), "0".to_owned(), user, password));
    channel.write(HANDSHAKE_MAGIC.to_be_bytes().to_vec()).await?;
    let challenge = exchange(channel, DataTransferEncryptorMessage::default()).await?;

    let (payload, _) = session.step(Some(&challenge.payload)).map_err(to_io)?;
    let mut response = DataTransferEncryptorMessage { payload, ..Default::default() };
    if session.supports_encryption() {
        response.ciphers.push(CipherOption { suite: AES_CTR_SUITE, ..Default::default() });
    }
    let proof = exchange(channel, response).await?;
    session.step(Some(&proof.payload)).map_err(to_io)?;

    if let Some(keys) = proof.ciphers.first() {
        // The keys are named from the DataNode's side, and must be unwrapped in this order.
        let outgoing = aes_cipher(&session.decode(keys.in_key()).map_err(to_io)?, keys.in_iv())?;
        let incoming = aes_cipher(&session.decode(keys.out_key()).map_err(to_io)?, keys.out_iv())?;
        channel.protection = Protection::Aes { outgoing, incoming };
    } else if session.has_security_layer() {
        channel.protection = Protection::Sasl { session, unread: VecDeque::new() };
    }
    Ok(())
}

async fn exchange(
    channel: &mut Channel,
    message: DataTransferEncryptorMessage,
) -> io::Result<DataTransferEncryptorMessage> {
    channel.write(message.encode_length_delimited_to_vec()).await?;
    let response: DataTransferEncryptorMessage = channel.read_message().await?;
    if response.status != SUCCESS {
        return Err(io::Error::other(format!("the SASL handshake failed: {}", response.error())));
    }
    Ok(response)
}

fn aes_cipher(key: &[u8], iv: &[u8]) -> io::Result<Cipher> {
    fn create<C: KeyIvInit + StreamCipher + Send + Sync + 'static>(
        key: &[u8],
        iv: &[u8],
    ) -> io::Result<Cipher> {
        Ok(Box::new(C::new_from_slices(key, iv).map_err(|_| malformed("AES key"))?))
    }

    match key.len() {
        16 => create::<Ctr128BE<Aes128>>(key, iv),
        24 => create::<Ctr128BE<Aes192>>(key, iv),
        _ => create::<Ctr128BE<Aes256>>(key, iv),
    }
}
