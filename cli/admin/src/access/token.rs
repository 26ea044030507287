//! Implements `coracle access token`. A token is created here, and only its hash is sent.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use coracle_cli_base::args::{Global, Token};
use coracle_cli_base::encoding::hex;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, DAY_MS, Output, date};
use coracle_cli_base::quote::shell_word;
use coracle_cli_base::world::now_ms;
use coracle_client::ErrorKind;
use coracle_client::admin::access::TokenInfo;
use coracle_proto::credentials::{TOKEN_PREFIX, token_id};
use rand::TryRng;
use rand::rngs::SysRng;
use serde::Serialize;

use super::connection::{self, Change, Connection};

/// Random bytes in a token's ID: two of a cluster's 1,000 tokens practically never share one.
const ID_BYTES: usize = 6;

/// Random bytes in a token's secret: too many to guess, even with the hash.
const SECRET_BYTES: usize = 32;

#[derive(Serialize)]
struct TokenView {
    #[serde(flatten)]
    info: TokenInfo,
    expired: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NewTokenView<'a> {
    name: &'a str,
    id: &'a str,
    expires_at_ms: Option<u64>,
    /// Absent if it was written to a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<&'a str>,
    #[serde(flatten)]
    change: &'a Change,
}

const COLUMNS: &[Column<TokenView>] = &[
    Column::text("NAME", |token| token.info.name.clone()),
    Column::text("ID", |token| token.info.id.clone()),
    Column::text("CREATED", |token| date(token.info.created_at_ms)),
    Column::text("EXPIRES", |token| match token.info.expires_at_ms {
        None => "never".to_owned(),
        Some(at) if token.expired => format!("{} (expired)", date(at)),
        Some(at) => date(at),
    }),
];

pub(super) async fn run(command: Token, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Token::New { name, days, no_end, out } => {
            create(&name, (days, no_end), out.as_deref(), global, output).await
        }
        Token::Ls => {
            let mut tokens = Connection::open(global).await?.policy().await?.tokens;
            tokens.sort_by_key(|token| (token.name.clone(), token.created_at_ms));
            let now = now_ms();
            let view = |info: TokenInfo| TokenView {
                expired: info.expires_at_ms.is_some_and(|at| at <= now),
                info,
            };
            output.list("TokenList", COLUMNS, &tokens.into_iter().map(view).collect::<Vec<_>>())
        }
        Token::Rm { name_or_id } => {
            let which = without_secret(&name_or_id);
            let result = Connection::open(global).await?.access.remove_token(which).await;
            connection::changed(format!("remove token {which}"), result)?.print(
                &format!("token {which} removed"),
                &format!("no token has the name or ID {which}; see coracle access token ls"),
                output,
            )
        }
    }
}

/// Reduces a whole token to its ID, so that its secret is neither sent nor printed.
fn without_secret(text: &str) -> &str {
    let whole_length = TOKEN_PREFIX.len() + 2 * ID_BYTES + 1 + 2 * SECRET_BYTES;
    token_id(text).filter(|_| text.len() == whole_length).unwrap_or(text)
}

async fn create(
    name: &str,
    (days, no_end): (Option<u32>, bool),
    out: Option<&Path>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let token = generate()?;
    let id = without_secret(&token);
    // The file comes first, so that the cluster accepts no token that could not be saved.
    let file = out.map(|path| TokenFile::create(path, &token)).transpose()?;
    let connection = Connection::open(global).await?;
    let tokens = match connection.access.policy().await {
        Ok(policy) => policy.tokens,
        // Adding the token is refused too, and that error names the right role.
        Err(error) if error.kind() == ErrorKind::NotAllowed => Vec::new(),
        Err(error) => return Err(Failure::change("read the access policy", &error)),
    };
    let previous = tokens.iter().filter(|it| it.name == name).max_by_key(|it| it.created_at_ms);
    let lifetime = previous.and_then(|it| Some(days_between(it.created_at_ms, it.expires_at_ms?)));
    let days = days.map(u64::from).or(lifetime).filter(|_| !no_end);
    let expires_at_ms = days.map(|days| now_ms().saturating_add(days.saturating_mul(DAY_MS)));
    let result = connection.access.add_token(name, &token, expires_at_ms).await;
    let change = connection::changed(format!("create token {name}"), result).map_err(
        |failure| match failure.exit {
            Exit::Unknown => failure.next(format!("coracle access token rm {id}, then try again")),
            _ => failure,
        },
    )?;
    if let Some(file) = file {
        file.keep();
    }
    let shown = out.is_none().then_some(token.as_str());
    if shown.is_some() || output.is_json() {
        let view = NewTokenView { name, id, expires_at_ms, token: shown, change: &change };
        output.item("Token", &view, || token.clone())?;
    }
    let place = out
        .map_or("is shown only this once".to_owned(), |path| format!("is in {}", path.display()));
    let end = ending(expires_at_ms);
    if let Some(TokenInfo { id, expires_at_ms, .. }) = previous {
        let end = ending(*expires_at_ms);
        output.note(&format!("the previous token {name} (ID {id}) stays, and {end}"));
    }
    output.note(&format!(
        "token {name} (ID {id}) {place}, and {end}. Next: coracle access grant ROLES KEYSPACE \
         --to {}",
        shell_word(&format!("token:{name}"))
    ));
    change.finish(output)
}

fn ending(expires_at_ms: Option<u64>) -> String {
    expires_at_ms.map_or("never expires".to_owned(), |at| format!("expires on {}", date(at)))
}

/// Returns a token's lifetime in days. Rounds, because two clocks have set its start and end.
fn days_between(start_ms: u64, end_ms: u64) -> u64 {
    (end_ms.saturating_sub(start_ms).saturating_add(DAY_MS / 2) / DAY_MS).max(1)
}

/// Returns a new token of the form `coracle_ID_SECRET`.
fn generate() -> Result<String, Failure> {
    let mut random = [0; ID_BYTES + SECRET_BYTES];
    SysRng.try_fill_bytes(&mut random).map_err(|error| {
        Failure::failed(format!("cannot get random bytes from the operating system: {error}"))
    })?;
    let (id, secret) = random.split_at(ID_BYTES);
    Ok(format!("{TOKEN_PREFIX}{}_{}", hex(id), hex(secret)))
}

/// A new token file, which is removed again unless it is kept.
struct TokenFile(Option<PathBuf>);

impl TokenFile {
    fn create(path: &Path, token: &str) -> Result<TokenFile, Failure> {
        let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let mut file = opened.map_err(|error| {
            Failure::io("create", path, &error).next("pass the name of a new file to --out")
        })?;
        let created = TokenFile(Some(path.to_owned()));
        file.write_all(format!("{token}\n").as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(|error| Failure::io("write", path, &error))?;
        Ok(created)
    }

    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for TokenFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // The command is already failing for another reason.
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn tokens_are_random_and_well_formed() {
        let token = generate().unwrap();
        let parts: Vec<&str> = token.split('_').collect();
        assert_eq!((parts.len(), parts[0], parts[1].len(), parts[2].len()), (3, "coracle", 12, 64));
        assert!(!generate().unwrap().ends_with(parts[2]));
        assert_eq!(without_secret(&token), parts[1]);
        assert_eq!(without_secret("coracle_ci_job"), "coracle_ci_job");
    }

    #[test]
    fn a_lifetime_is_the_same_whichever_clock_was_ahead() {
        assert_eq!([0, 2_000].map(|start| days_between(start, 90 * DAY_MS + 1_000)), [90, 90]);
        assert_eq!(days_between(7, 5), 1);
    }

    #[test]
    fn a_token_file_is_private_new_and_stays_only_if_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ci.token");
        drop(TokenFile::create(&path, "first").unwrap());
        assert!(!path.exists());
        TokenFile::create(&path, "second").unwrap().keep();
        assert!(TokenFile::create(&path, "third").is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "second\n");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
