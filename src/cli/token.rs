//! `a3 token`: creates, lists and revokes access tokens.

use std::time::Duration;

use a3_types::AccessId;
use clap::{Args, Subcommand};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::json;

use super::CliError;
use super::arguments::{duration, shown};
use super::client::{Client, HostArgs, block_on, fetch};
use super::output::{self, Output, time};
use crate::rest::tokens::{NewTokenBody, RevocationBody, TokenBody, TokensBody};
use crate::security::TokenSigner;

/// Create, list and revoke access tokens.
#[derive(Debug, Args)]
pub(super) struct Token {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create a token and print it. It is not stored, so it cannot be printed again.
    Create(CreateToken),
    /// List all tokens, without their secrets.
    #[command(alias = "list")]
    Ls(ListTokens),
    /// Revoke a token. Exits with code 69 if a member could not be informed.
    Revoke(RevokeToken),
}

#[derive(Debug, Args)]
struct CreateToken {
    /// Human-readable name for the token.
    name: String,
    /// Allow reading keys with this prefix ("" matches all keys). May be repeated.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow reading and writing keys with this prefix.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow reading metrics.
    #[arg(long)]
    metrics: bool,
    /// Allow everything.
    #[arg(long)]
    admin: bool,
    /// Time until the token expires, such as 30d. By default it does not expire.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    asked: HostArgs,
}

#[derive(Debug, Args)]
struct ListTokens {
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
struct RevokeToken {
    /// The token's ID, its name, or the token itself.
    token: String,
    #[command(flatten)]
    asked: HostArgs,
}

impl Token {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self.command {
            TokenCommand::Create(command) => command.run(),
            TokenCommand::Ls(command) => command.run(),
            TokenCommand::Revoke(command) => command.run(),
        }
    }
}

impl CreateToken {
    fn run(self) -> Result<(), CliError> {
        let Self { name, read, write, metrics, admin, ttl, asked } = self;
        let ttl = ttl.map(|ttl| format!("{}ms", ttl.as_millis()));
        let wanted = json!({ "name": name, "read": read, "write": write, "metrics": metrics, "admin": admin, "ttl": ttl });
        let rest = Client::new();
        let sent = rest.send_json(Method::POST, &asked.host, "/tokens", Some(wanted));
        let created: NewTokenBody = output::read(&block_on(sent)?.json()?)?;
        output::line(&created.token)
    }
}

impl ListTokens {
    fn run(self) -> Result<(), CliError> {
        self.output.show(&block_on(fetch(&Client::new(), &self.asked.host, "/tokens"))?, render)
    }
}

fn render(body: &TokensBody) -> String {
    let rows: Vec<Vec<String>> = body.tokens.iter().map(row).collect();
    output::rows(&["ID", "NAME", "MAY", "CREATED", "EXPIRES", "BY"], &rows)
}

fn row(token: &TokenBody) -> Vec<String> {
    let TokenBody { id, name, read, write, metrics, admin, revoked, .. } = token;
    let keys = |what: &str, prefixes: &[String]| {
        let texts = prefixes.iter().map(|prefix| match prefix.as_str() {
            "" => format!("{what} every key"),
            prefix => format!("{what} {}", shown(prefix.as_bytes())),
        });
        texts.collect::<Vec<_>>()
    };
    let flag = |is_set: &bool, what: &str| is_set.then(|| what.to_owned());
    let mut may = [keys("write", write), keys("read", read)].concat();
    may.extend(flag(metrics, "read metrics").into_iter().chain(flag(admin, "do everything")));
    if *revoked {
        may = vec!["nothing: revoked".to_owned()];
    }
    let name = shown(name.as_bytes());
    let (created, expires) = (time(token.created_ms), time(token.expires_ms));
    let creator = token.created_by.clone().unwrap_or_else(|| "-".to_owned());
    vec![id.clone(), name, may.join(", "), created, expires, creator]
}

impl RevokeToken {
    fn run(self) -> Result<(), CliError> {
        let Self { token, asked } = self;
        let revocation = block_on(async {
            let rest = Client::new();
            let known: TokensBody = fetch(&rest, &asked.host, "/tokens").await?;
            let id = id_of(token.trim(), &known)?;
            let path = format!("/tokens/{}", percent_encode(id.as_bytes(), NON_ALPHANUMERIC));
            let sent = rest.send_json(Method::DELETE, &asked.host, &path, None).await?;
            output::read::<RevocationBody>(&sent.json()?)
        })?;
        let RevocationBody { id, informed, missing } = revocation;
        let informed: Vec<String> = informed.iter().map(ToString::to_string).collect();
        output::line(&format!("revoked {id} on {}", informed.join(", ")))?;
        if missing.is_empty() {
            return Ok(());
        }
        let missing: Vec<String> =
            missing.iter().map(|member| format!("{} ({})", member.node, member.reason)).collect();
        Err(CliError::Unavailable(format!(
            "{} may accept the token until it reaches another member",
            missing.join(", ")
        )))
    }
}

/// Returns what names a token in the request: its id, or the token itself if the node does not list
/// it. The node decides about an id that it does not list, because another member may.
fn id_of(text: &str, known: &TokensBody) -> Result<String, CliError> {
    // Release 0.2.0 lists any text as revoked, without a name.
    let is_listed = |id: &str| known.tokens.iter().any(|one| one.id == id && !one.name.is_empty());
    if let Some(text) = TokenSigner::find_in(text).map(|at| text[at..].trim_end()) {
        let id = TokenSigner::claims_of(text).map(|token| token.id.0).filter(|id| is_listed(id));
        return Ok(id.unwrap_or_else(|| text.to_owned()));
    }
    let with_name = || known.tokens.iter().filter(|token| token.name == text);
    let named: Vec<&str> = with_name().filter(|t| !t.revoked).map(|t| t.id.as_str()).collect();
    match named[..] {
        _ if is_listed(text) => Ok(text.to_owned()),
        [id] => Ok(id.to_owned()),
        [] => {
            // A revocation that found no majority is listed, and must be repeated.
            let revoked = with_name().max_by_key(|token| token.created_ms);
            let id = revoked.map(|token| token.id.clone());
            id.or_else(|| AccessId::parse(text).map(|id| id.0)).ok_or_else(|| {
                // A text that is longer than any name may be a damaged token, which is secret.
                let shown = if text.len() > 64 { "that you gave" } else { text };
                CliError::NotFound(format!("no token has the name or id {shown}"))
            })
        }
        _ => Err(CliError::Usage(format!(
            "{} tokens have this name; revoke them by their ids: {}",
            named.len(),
            named.join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, name: &str, revoked: bool) -> TokenBody {
        let read = vec![String::new(), "a/".to_owned()];
        TokenBody { id: id.into(), name: name.into(), read, revoked, ..TokenBody::default() }
    }

    #[test]
    fn token_is_revoked_by_id_or_unique_name() {
        let tokens = vec![
            token("1", "shop", false),
            token("2", "shop", true),
            token("3", "bot", false),
            token("4", "bot", false),
            token("5", "old", true),
        ];
        let known = TokensBody { tokens };
        let id = |text: &str| id_of(text, &known).ok();
        let lost = "0c59d0d4a3b1";
        assert_eq!([id("shop"), id("4"), id(lost)], ["1", "4", lost].map(|id| Some(id.to_owned())));
        assert_eq!([id("bot"), id("shpo")], [None, None]);
        assert_eq!(id("0C59D0D4A3B1").as_deref(), Some(lost));
        assert_eq!(id("old").as_deref(), Some("5"), "a revocation that failed is repeated");
    }

    #[test]
    fn permissions_are_listed_in_words() {
        let may = |revoked| row(&token("1", "shop", revoked))[2].clone();
        assert_eq!(may(false), "read every key, read a/");
        assert_eq!(may(true), "nothing: revoked");
    }
}
