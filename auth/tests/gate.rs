//! Tests of the gate and its callers, on a clock that the tests move.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AccountKind::{Key, User};
use aklight_auth::{
    ACCESS_SECONDS, AccountEdit, AccountKind, AccountLimits, Attempt, Caller, Credential, Denial,
    Directory, DirectoryChange, Gate, GateConfig, LINK_SECONDS, ROOT, Secrets,
};
use aklight_common::clock::{Clock, ManualClock};
use proptest::prelude::*;

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PASSWORD: &str = "correct horse";

/// A closed gate, and the directory that a store would keep for it.
struct Broker {
    gate: Arc<Gate>,
    clock: Arc<ManualClock>,
    secrets: Secrets,
    directory: Directory,
    index: u64,
}

fn edit(rights: &[&str]) -> AccountEdit {
    let rights = Some(rights.iter().map(|text| text.parse().expect(text)).collect());
    AccountEdit { rights, ..AccountEdit::default() }
}

impl Broker {
    fn new() -> Self {
        let (secrets, clock) = (Secrets::random(), ManualClock::at(1_800_000_000_000_000));
        let config =
            GateConfig { is_open: false, secrets: Some(secrets.clone()), ..GateConfig::OPEN };
        let gate = Gate::new(config, clock.clone());
        gate.set_directory(Arc::default());
        Self { gate, clock, secrets, directory: Directory::default(), index: 0 }
    }

    fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    fn pass(&self, seconds: u64) {
        self.clock.advance_us(seconds * 1_000_000);
    }

    fn admit(&self, credential: Credential<'_>) -> Result<Caller, Denial> {
        self.gate.admit(&Attempt { credential, from: HERE, action: "test" })
    }

    fn with(&self, text: &str) -> Result<Caller, Denial> {
        self.admit(Credential::of(text))
    }

    fn root(&self) -> Caller {
        self.with(&self.secrets.key(ROOT, 0)).expect("root")
    }

    fn apply(&mut self, change: Result<DirectoryChange, Denial>) {
        self.index += 1;
        self.directory.apply(change.expect("allowed"), self.index, self.now());
        self.gate.set_directory(Arc::new(self.directory.clone()));
    }

    async fn add(&mut self, kind: AccountKind, name: &str, rights: &[&str]) {
        let password = (kind == User).then(|| PASSWORD.to_owned());
        self.apply(self.root().create(kind, name, AccountEdit { password, ..edit(rights) }).await);
    }

    fn key(&self, id: &str) -> String {
        self.root().reveal_key(id).expect("a key").1
    }
}

fn is_unauthorized<T>(result: Result<T, Denial>) -> bool {
    matches!(result, Err(Denial::Unauthorized(_)))
}

fn is_forbidden<T>(result: Result<T, Denial>) -> bool {
    matches!(result, Err(Denial::Forbidden(_)))
}

#[tokio::test]
async fn a_built_in_key_that_an_older_release_deleted_is_restored_with_a_new_secret() {
    for is_added_again in [false, true] {
        let mut broker = Broker::new();
        let mut stale = broker.key("consumer");
        assert!(broker.gate.built_in_repair("consumer").is_none());
        assert!(matches!(broker.root().delete(Key, "consumer"), Err(Denial::Conflict(_))));
        broker.apply(Ok(DirectoryChange::Delete { name: "consumer".to_owned(), replaces: 0 }));
        if is_added_again {
            broker.add(Key, "consumer", &["viewer"]).await;
            stale = broker.key("consumer");
        }
        broker.apply(Ok(broker.gate.built_in_repair("consumer").expect("a repair")));
        assert!(broker.gate.built_in_repair("consumer").is_none());
        assert!(is_unauthorized(broker.with(&stale)));
        let current = broker.gate.built_in_replacement("consumer", &stale).expect("a key");
        assert!(broker.with(&current).is_ok());
        for kept in [current.as_str(), "other.key", ""] {
            assert_eq!(broker.gate.built_in_replacement("consumer", kept), None);
        }
    }
}

#[tokio::test]
async fn a_key_that_is_renewed_or_created_again_has_another_secret() {
    let mut broker = Broker::new();
    broker.add(Key, "shop.eu", &["write shop/#"]).await;
    let first = broker.key("shop.eu");
    let caller = broker.with(&first).expect("admitted");
    let token = caller.access_token().expect("a token");
    let renew = AccountEdit { renews: true, ..AccountEdit::default() };
    broker.apply(broker.root().edit(Key, "shop.eu", renew).await);
    let second = broker.key("shop.eu");
    assert!(is_unauthorized(caller.rights()) && broker.with(&second).is_ok());
    assert!(matches!(caller.revoked().await, Denial::Unauthorized(_)));

    broker.apply(broker.root().delete(Key, "shop.eu"));
    broker.add(Key, "shop.eu", &["write shop/#"]).await;
    for old in [first, second, token] {
        assert!(is_unauthorized(broker.with(&old)));
    }
}

#[tokio::test]
async fn only_an_existing_key_has_a_secret() {
    let mut broker = Broker::new();
    broker.add(User, "ada", &["admin"]).await;
    broker.apply(Ok(DirectoryChange::Delete { name: "producer".to_owned(), replaces: 0 }));
    for id in ["producer", "nobody", "ada", "anybody", ""] {
        assert!(is_unauthorized(broker.with(&broker.secrets.key(id, 0))), "{id}");
    }
    assert!(broker.with(&broker.secrets.key("consumer", 0)).is_ok());
    assert!(is_unauthorized(broker.gate.log_in(HERE, "consumer", PASSWORD).await));
}

#[test]
fn a_broker_that_has_not_read_its_accounts_admits_root_only() {
    let secrets = Secrets::random();
    let config = GateConfig { is_open: false, secrets: Some(secrets.clone()), ..GateConfig::OPEN };
    let broker = Broker { gate: Gate::new(config, ManualClock::at(1)), secrets, ..Broker::new() };
    assert!(broker.root().rights().is_ok_and(|rights| rights.is_unlimited()));
    assert!(matches!(broker.with(&broker.secrets.key("producer", 0)), Err(Denial::Unavailable(_))));
}

#[test]
fn a_secret_counts_while_it_is_in_the_file() {
    let broker = Broker::new();
    let (old, new) = (broker.secrets.clone(), Secrets::random());
    let caller = broker.root();
    let all = [old.key(ROOT, 0), caller.access_token().expect("a token"), new.key(ROOT, 0)];
    let admitted = || all.each_ref().map(|text| broker.with(text).is_ok());
    assert_eq!(admitted(), [true, true, false]);
    broker.gate.set_secrets(Secrets::parse(&(new.text() + &old.text())).expect("two"));
    assert_eq!((admitted(), caller.rights().is_ok()), ([true; 3], true));
    broker.gate.set_secrets(new);
    assert_eq!((admitted(), caller.rights().is_ok()), ([false, false, true], false));
}

#[test]
fn a_token_expires_and_is_not_renewed_by_itself() {
    let broker = Broker::new();
    let token = broker.root().access_token().expect("a token");
    broker.pass(ACCESS_SECONDS - 1);
    let caller = broker.with(&token).expect("still valid");
    assert!(is_unauthorized(caller.access_token()) && is_unauthorized(caller.new_session(None)));
    assert!(is_forbidden(caller.link_for(ROOT, "http://a")));
    broker.pass(1);
    assert!(is_unauthorized(caller.rights()) && is_unauthorized(broker.with(&token)));
}

#[test]
fn a_link_works_once_for_an_hour_and_only_as_a_link() {
    let mut broker = Broker::new();
    let token = |link: String| link.split_once("http://a/#login=").expect("a link").1.to_owned();
    let [first, second] =
        [(); 2].map(|()| token(broker.secrets.login_link("http://a/", broker.now())));
    assert!(is_unauthorized(broker.with(&first)));
    assert!(is_unauthorized(broker.admit(Credential::Session { token: &first, secret: "" })));

    let (caller, link) = broker.gate.follow_link(HERE, &first).expect("followed");
    let session = caller.new_session(Some(link)).expect("a session");
    let credential = Credential::Session { token: &session.token, secret: &session.secret };
    assert!(is_unauthorized(broker.admit(credential)), "not stored yet");
    broker.apply(Ok(session.change));
    let browser = broker.admit(credential).expect("logged in");
    assert!(is_unauthorized(broker.with(&session.token)));
    assert!(is_unauthorized(broker.gate.follow_link(HERE, &session.token)));

    broker.apply(browser.end_session(browser.session().expect("a session")).map(|end| end.0));
    assert!(is_unauthorized(browser.rights()));
    assert!(is_unauthorized(broker.gate.follow_link(HERE, &first)));
    broker.pass(LINK_SECONDS);
    assert!(is_unauthorized(broker.gate.follow_link(HERE, &second)));
}

#[tokio::test]
async fn an_administrator_cannot_gain_rights_through_another_account() {
    let mut broker = Broker::new();
    broker.add(Key, "small", &["admin shop/#", "read shop/#"]).await;
    broker.add(User, "new", &[]).await;
    broker.add(Key, "full", &["admin"]).await;
    broker.add(User, "ada", &["viewer"]).await;
    let small = broker.with(&broker.key("small")).expect("admitted");
    broker.apply(small.create(Key, "reader", edit(&["read shop/a"])).await);
    let promoted = broker.root().edit(Key, "reader", edit(&["admin"])).await;
    assert!(matches!(promoted, Err(Denial::Conflict(_))), "small knows its secret");
    assert!(is_forbidden(small.link_for("new", "http://a")), "it may get rights later");
    let seen = small.accounts(Key).expect("listed");
    assert_eq!(seen.iter().map(|key| &key.name[..]).collect::<Vec<_>>(), ["reader"]);
    assert!(is_forbidden(small.reveal_key("full")) && is_forbidden(small.delete(Key, "full")));
    assert!(is_forbidden(small.link_for("ada", "http://a")));
    let password = AccountEdit { password: Some(PASSWORD.to_owned()), ..AccountEdit::default() };
    assert!(is_forbidden(small.edit(User, "ada", password).await));
    assert!(is_forbidden(small.edit(Key, "reader", edit(&["admin"])).await));
    assert!(is_forbidden(small.create(Key, "other", edit(&["write shop/#"])).await));

    let full = broker.with(&broker.key("full")).expect("admitted");
    assert!(is_forbidden(full.link_for(ROOT, "http://a")));
    assert!(
        full.reveal_key(" Root").is_err() && full.create(Key, "ROOT", edit(&[])).await.is_err()
    );
    let reader = broker.with(&broker.key("reader")).expect("admitted");
    assert!(is_forbidden(reader.accounts(Key)) && is_forbidden(reader.reveal_key("reader")));
}

#[tokio::test]
async fn an_open_broker_gives_away_nothing_that_outlasts_closing_it_unseen() {
    let (secrets, clock) = (Secrets::random(), ManualClock::at(1));
    let config = GateConfig { secrets: Some(secrets.clone()), ..GateConfig::OPEN };
    let mut broker = Broker { gate: Gate::new(config, clock), secrets, ..Broker::new() };
    broker.gate.set_directory(Arc::default());
    broker.add(User, "ada", &["admin"]).await;
    for anybody in [broker.admit(Credential::None), broker.with("root.wrong")] {
        let anybody = anybody.expect("the broker is open");
        assert!(is_forbidden(anybody.reveal_key("producer")));
        assert!([ROOT, "ada"].iter().all(|name| is_forbidden(anybody.link_for(name, "http://a"))));
        assert!(anybody.create(User, "eve", edit(&["admin"])).await.is_ok());
    }
    assert!(broker.root().reveal_key("producer").is_ok());
}

#[tokio::test]
async fn an_ordinary_account_cannot_flood_the_audit_log() {
    let broker = Broker::new();
    let caller = broker.with(&broker.secrets.key("consumer", 0)).expect("admitted");
    (0..5000).for_each(|_| caller.record("forget a consumer"));
    assert_eq!(broker.gate.audit_entries().await.len(), 1 + 1000);
}

#[tokio::test]
async fn a_new_password_ends_tokens_and_needs_the_old_password() {
    let mut broker = Broker::new();
    broker.add(User, "ada", &["viewer"]).await;
    let ada = broker.gate.log_in(HERE, " Ada ", PASSWORD).await.expect("logged in");
    let by_token = broker.with(&ada.access_token().expect("a token")).expect("admitted");
    assert!(is_unauthorized(by_token.set_own_password("a thief's password".to_owned()).await));
    broker.apply(ada.set_own_password("another password".to_owned()).await);
    assert!(is_unauthorized(by_token.rights()));
    assert!(is_unauthorized(broker.gate.log_in(HERE, "ada", PASSWORD).await));
    assert!(broker.gate.log_in(HERE, "ada", "another password").await.is_ok());
}

#[tokio::test]
async fn guesses_are_limited_for_a_name_in_any_spelling_and_for_a_network() {
    let broker = Broker::new();
    let config = GateConfig { logins_a_minute: NonZeroU32::MIN, ..GateConfig::OPEN };
    let gate = Gate::new(config, broker.clock.clone());
    gate.set_directory(Arc::default());
    let is_limited = async |from: &str, name: &str| {
        let result = gate.log_in(from.parse().expect("an address"), name, "guess").await;
        matches!(result, Err(Denial::TooMany { .. }))
    };
    assert!(!is_limited("10.0.0.1", "ada").await);
    assert!(is_limited("10.0.0.2", " ADA").await);
    for (from, name) in [("2001:db8::1", "a"), ("2001:db8::2", "b"), ("2001:db8::3", "c")] {
        assert!(!is_limited(from, name).await);
    }
    assert!(is_limited("2001:db8::4", "d").await);
    broker.pass(60);
    assert!(!is_limited("2001:db8::4", "ada").await);
}

#[tokio::test]
async fn the_limits_of_an_account_count_all_its_callers() {
    let mut broker = Broker::new();
    let two = NonZeroU32::new(2);
    let limits =
        AccountLimits { requests_per_second: two, connections: two, bytes_per_second: None };
    let edit = AccountEdit { limits: Some(limits), ..edit(&[]) };
    broker.apply(broker.root().create(Key, "slow", edit).await);
    let [one, other] = [(); 2].map(|()| broker.with(&broker.key("slow")).expect("admitted"));
    assert!(one.request(1).is_ok() && other.request(1).is_ok());
    let refused = one.request(1);
    assert!(
        matches!(refused, Err(Denial::TooMany { wait, .. }) if wait == Duration::from_millis(500))
    );
    let open = [one.connect(), other.connect()];
    assert!(open.iter().all(Result::is_ok) && one.connect().is_err());
    drop(open);
    assert!(one.connect().is_ok() && broker.root().request(u64::MAX).is_ok());
}

#[tokio::test]
async fn the_audit_log_names_accounts_and_repeats_nothing_else() {
    let mut broker = Broker::new();
    broker.add(User, "ada", &["viewer"]).await;
    broker.gate.audit_entries().await;
    for name in ["ada", "canary-typed-as-name"] {
        assert!(broker.gate.log_in(HERE, name, "canary-password").await.is_err());
    }
    assert!(broker.with("producer.canary").is_err() && broker.with("canary.canary").is_err());
    let entries = broker.gate.audit_entries().await;
    let who: Vec<_> = entries.iter().map(|entry| (entry.who.as_deref(), entry.allowed)).collect();
    assert_eq!(
        who,
        [(Some("ada"), false), (None, false), (Some("producer"), false), (None, false)]
    );
    assert!(!format!("{entries:?}").contains("canary"), "{entries:?}");
}

proptest! {
    #[test]
    fn a_credential_with_one_changed_character_is_refused(at: usize, other in "[ -~]", is_token: bool) {
        let broker = Broker::new();
        let token = broker.root().access_token().expect("a token");
        let valid = if is_token { token } else { broker.secrets.key(ROOT, 0) };
        let (at, mut changed) = (at % valid.len(), valid.clone());
        changed.replace_range(at..=at, &other);
        prop_assert_eq!(broker.with(&changed).is_ok(), changed == valid);
    }
}
