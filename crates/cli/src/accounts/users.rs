//! `aklight users`: manages users and their sessions. A session is the login of one browser.

use aklight_auth::AccountKind::User;
use aklight_auth::{AccountLimits, ROOT};
use aklight_cli_support::output::{Output, format_local_time, printable};
use aklight_client::AccountChange;
use aklight_protocol::api::Session;
use clap::{Args, Subcommand};
use serde_json::json;

use super::login_link::{self, LoginLinkArgs, PublicUrlArgs};
use super::{
    AdminArgs, NameArgs, PermissionArgs, RemoveArgs, SetAccountArgs, format_permissions, list,
    parse_name, password, remove, set,
};

const EXAMPLES: &str = "\
Examples:
  aklight users add ada --role admin               prints a login link for her
  aklight users add bob --with-password            asks for his password
  aklight users set bob --permission 'read metrics/docker/web1/#'
  aklight users password bob < password.txt
  aklight users logout bob";

/// The arguments of `aklight users`. Without a subcommand, it lists the users.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct UsersArgs {
    #[command(subcommand)]
    command: Option<UsersCommand>,
    #[command(flatten)]
    list: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum UsersCommand {
    /// List the users
    List(AdminArgs),
    /// Create a user, by default a viewer, and print a login link unless the user gets a password
    Add(AddArgs),
    /// Replace all permissions of a user, or change some of the limits
    Set(SetAccountArgs),
    /// Set a user's password, from the terminal or the first line of standard input; this ends the user's sessions
    Password(NameArgs),
    /// Delete a user, and end the user's sessions
    Remove(RemoveArgs),
    /// List the browsers that are logged in
    Sessions(AdminArgs),
    /// End all sessions of a user, or one session
    Logout(LogoutArgs),
    /// Print a login link for the web UI
    LoginLink(LoginLinkArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Read a password from the terminal, or from the first line of standard input
    #[arg(long)]
    with_password: bool,
    #[command(flatten)]
    link: PublicUrlArgs,
    #[command(flatten)]
    user: NameArgs,
    #[command(flatten)]
    grants: PermissionArgs,
}

#[derive(Debug, Args)]
struct LogoutArgs {
    /// The user; except for root, the user's tokens and unused links become invalid too
    #[arg(value_parser = parse_name, required_unless_present = "session")]
    name: Option<String>,
    /// The id of one session, as `aklight users sessions` shows it
    #[arg(long, value_name = "ID", conflicts_with = "name", allow_hyphen_values = true, value_parser = parse_session_id)]
    session: Option<String>,
    #[command(flatten)]
    common: AdminArgs,
}

fn parse_session_id(text: &str) -> Result<String, &'static str> {
    let is_valid = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if !is_valid {
        return Err("an id must contain only letters, digits, _ and -");
    }
    Ok(text.to_owned())
}

pub async fn run(args: &UsersArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(User, &args.list).await,
        Some(UsersCommand::List(args)) => list(User, args).await,
        Some(UsersCommand::Add(args)) => add(args).await,
        Some(UsersCommand::Set(args)) => set(User, args).await,
        Some(UsersCommand::Password(user)) => {
            let change = AccountChange {
                password: Some(password::read(&user.name)?),
                ..AccountChange::default()
            };
            let changed = json!(user.alter(User, &change).await?);
            user.common
                .output
                .print(&changed, &format!("The password of {} is set.", user.name))
        }
        Some(UsersCommand::Remove(user)) => remove(User, user).await,
        Some(UsersCommand::Sessions(args)) => list_sessions(args).await,
        Some(UsersCommand::Logout(args)) => logout(args).await,
        Some(UsersCommand::LoginLink(args)) => login_link::print(args).await,
    }
}

async fn add(args: &AddArgs) -> anyhow::Result<()> {
    let AddArgs {
        with_password,
        link,
        user,
        grants,
    } = args;
    let NameArgs { name, common } = user;
    let mut settings = grants.to_change(AccountLimits::default());
    if *with_password {
        settings.password = Some(password::read(name)?);
    }

    let http = common.http.any_broker();
    let account = http
        .call(|admin| admin.create_user(name, &settings))
        .await?;
    let added = format!(
        "The user {name} is added, with the permissions: {}.",
        format_permissions(&account)
    );
    if *with_password {
        return common.output.print(&json!(account), &added);
    }

    anstream::eprintln!("{added}");
    let link = login_link::from_broker(&http, name, link).await?;
    anstream::eprintln!(
        "{} `aklight users login-link --user {name}` prints another one.",
        login_link::VALIDITY_NOTE
    );
    let mut json = json!(account);
    json["link"] = link.clone().into();
    common.output.print(&json, &link)
}

async fn list_sessions(args: &AdminArgs) -> anyhow::Result<()> {
    let sessions = args
        .http
        .any_broker()
        .query(|admin| admin.sessions())
        .await?;
    let rows: Vec<_> = sessions.iter().map(session_row).collect();
    let header = ["SESSION", "USER", "FROM", "SINCE", "UNTIL"];
    Ok(Output::new(&args.output).table(&header, &rows, &json!(sessions))?)
}

fn session_row(session: &Session) -> Vec<String> {
    let time = |seconds: u64| format_local_time(seconds.saturating_mul(1000)).unwrap_or_default();
    vec![
        printable(&session.id),
        printable(&session.name),
        session.from.to_string(),
        time(session.since),
        time(session.until),
    ]
}

async fn logout(args: &LogoutArgs) -> anyhow::Result<()> {
    let LogoutArgs {
        name,
        session,
        common,
    } = args;
    let mut http = common.http.any_broker();
    let mut ids: Vec<_> = session.iter().cloned().collect();
    match name.as_deref() {
        // The account `root` cannot be changed, so its sessions are ended one by one.
        Some(ROOT) => {
            let sessions = http.query(|admin| admin.sessions()).await?;
            let root_sessions = sessions.into_iter().filter(|session| session.name == ROOT);
            ids.extend(root_sessions.map(|session| session.id));
            anyhow::ensure!(!ids.is_empty(), "root has no session that you may see");
        }
        Some(name) => {
            http.call(|admin| admin.renew_account(User, name)).await?;
        }
        None => {}
    }

    for id in ids {
        http.call(|admin| admin.end_session(&id)).await?;
    }
    let confirmation = match name {
        Some(name) => format!("All sessions of {name} are ended."),
        None => "The session is ended.".to_owned(),
    };
    common
        .output
        .print(&json!({ "done": confirmation }), &confirmation)
}
