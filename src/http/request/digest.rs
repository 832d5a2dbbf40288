//! Verifies the digests that a client sends with a body: `Content-Digest` and `Repr-Digest` (RFC
//! 9530), and `Content-MD5`. Unknown algorithms are ignored, as the RFC allows.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, HeaderName};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{Context, SHA256, SHA512};

use crate::http::problem::{Code, Problem};

static DIGEST_HEADERS: [HeaderName; 2] =
    [HeaderName::from_static("content-digest"), HeaderName::from_static("repr-digest")];
static CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

/// Hashing yields to other tasks after this many bytes.
const BYTES_PER_YIELD: usize = 256 * 1024;

/// Verifies the body against the digests in the headers. Fails with `wrong-digest` on a mismatch.
pub(in crate::http) async fn check_digests(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<(), Problem> {
    // Cache the digests, because a request may list the same algorithm many times.
    let mut digests: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
    for (algorithm, claimed) in claimed_digests(headers) {
        let algorithm = algorithm.to_ascii_lowercase();
        if !digests.contains_key(&algorithm) {
            digests.insert(algorithm.clone(), Box::pin(digest(&algorithm, body)).await);
        }
        let Some(Some(actual)) = digests.get(&algorithm) else { continue };
        let actual = BASE64_STANDARD.encode(actual);

        // The padding is optional (RFC 8941, section 4.2.7).
        if ![actual.as_bytes(), actual.trim_end_matches('=').as_bytes()].contains(&claimed) {
            let name = algorithm.escape_ascii();
            let detail = format!(
                "the body's {name} digest is {actual} (base64), which does not match the digest \
                 that was sent; the Content-Digest header must have the form {name}=:base64:"
            );
            return Err(Problem::new(Code::WrongDigest, detail));
        }
    }
    Ok(())
}

/// Returns the digests in the headers, as pairs of an algorithm and a base64 value.
fn claimed_digests(headers: &HeaderMap) -> Vec<(&[u8], &[u8])> {
    let lines = DIGEST_HEADERS.iter().flat_map(|name| headers.get_all(name));
    let listed = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(|member| {
        let mut parts = member.split(|byte| *byte == b':');
        let algorithm = parts.next().and_then(|name| name.split(|byte| *byte == b'=').next());
        (algorithm.unwrap_or_default().trim_ascii(), parts.next().unwrap_or_default())
    });
    let md5 = headers.get_all(&CONTENT_MD5).into_iter().map(|line| (&b"md5"[..], line.as_bytes()));
    listed.chain(md5).collect()
}

/// Hashes the body with `algorithm`, or returns `None` if the algorithm is unknown.
async fn digest(algorithm: &[u8], body: &[u8]) -> Option<Vec<u8>> {
    let mut sha = match algorithm {
        b"sha-256" => Context::new(&SHA256),
        b"sha-512" => Context::new(&SHA512),
        b"md5" => {
            let mut md5 = Md5::new();
            hash_in_chunks(body, |chunk| md5.update(chunk)).await;
            return Some(md5.finalize().to_vec());
        }
        _ => return None,
    };
    hash_in_chunks(body, |chunk| sha.update(chunk)).await;
    Some(sha.finish().as_ref().to_vec())
}

async fn hash_in_chunks(body: &[u8], mut update: impl FnMut(&[u8])) {
    for chunk in body.chunks(BYTES_PER_YIELD) {
        update(chunk);
        tokio::task::yield_now().await;
    }
}
