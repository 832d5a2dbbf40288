//! `a3 token`: creates, lists and revokes access tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::json;

use super::CliError;
use super::arguments::{duration, shown};
use super::client::{self, Client, HostArgs, block_on, fetch};
use super::output::{self, Output, time};
use crate::rest::tokens::{NewTokenBody, RevocationBody, TokenBody, TokensBody};

/// Create, list and revoke the access tokens of clients.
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
    /// Name of the token, for people.
    name: String,
    /// Permit reading all keys that begin with this text. May be repeated. "" is every key.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Permit reading and writing all keys that begin with this text.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Permit reading the metrics.
    #[arg(long)]
    metrics: bool,
    /// Permit everything.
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
    /// Id of the token, or its name.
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
        let created: NewTokenBody = client::read(&block_on(sent)?.json()?)?;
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
    output::rows(&["ID", "NAME", "MAY", "CREATED", "EXPIRES"], &rows)
}

fn row(token: &TokenBody) -> Vec<String> {
    let TokenBody { id, name, read, write, metrics, admin, created_ms, expires_ms, revoked } =
        token;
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
    vec![id.clone(), name, may.join(", "), time(*created_ms), time(*expires_ms)]
}

impl RevokeToken {
    fn run(self) -> Result<(), CliError> {
        let Self { token, asked } = self;
        let revocation = block_on(async {
            let rest = Client::new();
            let known: TokensBody = fetch(&rest, &asked.host, "/tokens").await?;
            let id = id_of(&token, &known)?;
            let path = format!("/tokens/{}", percent_encode(id.as_bytes(), NON_ALPHANUMERIC));
            let sent = rest.send_json(Method::DELETE, &asked.host, &path, None).await?;
            client::read::<RevocationBody>(&sent.json()?)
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

/// Returns the id of the token with this id or name. An id that the cluster does not know can be
/// revoked, too: it may have lost the token's entry.
fn id_of(text: &str, known: &TokensBody) -> Result<String, CliError> {
    let is_meant = |token: &&TokenBody| !token.revoked && token.name == text;
    let named: Vec<&str> = known.tokens.iter().filter(is_meant).map(|t| t.id.as_str()).collect();
    match named[..] {
        _ if known.tokens.iter().any(|token| token.id == text) => Ok(text.to_owned()),
        [id] => Ok(id.to_owned()),
        [] if text.len() == 12 && text.bytes().all(|b| b.is_ascii_hexdigit()) => {
            Ok(text.to_owned())
        }
        [] => Err(CliError::NotFound(format!("no valid token has the name or id {text}"))),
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
        ];
        let known = TokensBody { tokens };
        let id = |text: &str| id_of(text, &known).ok();
        let lost = "0c59d0d4a3b1";
        assert_eq!([id("shop"), id("4"), id(lost)], ["1", "4", lost].map(|id| Some(id.to_owned())));
        assert_eq!([id("bot"), id("shpo")], [None, None]);
    }

    #[test]
    fn permissions_are_listed_in_words() {
        let may = |revoked| row(&token("1", "shop", revoked))[2].clone();
        assert_eq!(may(false), "read every key, read a/");
        assert_eq!(may(true), "nothing: revoked");
    }
}
