//! A fake Twilio server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use wiremock::matchers::{method, path, path_regex};
use wiremock::{Mock, MockServer, Request, ResponseTemplate};

pub const MESSAGES: &str = "/2010-04-01/Accounts/AC1/Messages.json";

/// The texts of all messages that the fake Twilio server accepted.
#[derive(Clone, Default)]
pub struct MessageBodies(Arc<Mutex<Vec<String>>>);

impl MessageBodies {
    pub fn all(&self) -> Vec<String> {
        self.0.lock().expect("a lock").clone()
    }

    pub fn count_containing(&self, text: &str) -> usize {
        self.0
            .lock()
            .expect("a lock")
            .iter()
            .filter(|body| body.contains(text))
            .count()
    }
}

/// Returns the variables that make a consumer use the server at `base_url`.
pub fn twilio_env(base_url: &str) -> [(&'static str, &str); 5] {
    [
        ("TWILIO_ACCOUNT_SID", "AC1"),
        ("TWILIO_AUTH_TOKEN", "s3cret"),
        ("TWILIO_FROM_NUMBER", "+14155238886"),
        ("TWILIO_TO_NUMBER", "+34600000089"),
        ("TWILIO_BASE_URL", base_url),
    ]
}

/// Returns the fields of the form in the body of a request.
pub fn form(request: &Request) -> BTreeMap<String, String> {
    let body = str::from_utf8(&request.body).expect("text");
    let url = reqwest::Url::parse(&format!("http://x/?{body}")).expect("a form");
    url.query_pairs().into_owned().collect()
}

pub async fn twilio(first_delay: Duration, other_delay: Duration) -> (MockServer, MessageBodies) {
    let server = MockServer::start().await;
    let bodies = MessageBodies::default();
    let created = bodies.clone();
    let listed = bodies.clone();
    let create = move |request: &Request| {
        let mut bodies = created.0.lock().expect("a lock");
        bodies.push(form(request).remove("Body").expect("a body"));
        let message = json!({"sid": format!("SM{}", bodies.len()), "status": "queued"});
        let delay = if bodies.len() == 1 {
            first_delay
        } else {
            other_delay
        };
        ResponseTemplate::new(201)
            .set_body_json(message)
            .set_delay(delay)
    };

    let list = move |_: &Request| {
        let message = |body: String| json!({"sid": "SM1", "status": "sent", "body": body});
        let messages: Vec<_> = listed.all().into_iter().map(message).collect();
        ResponseTemplate::new(200).set_body_json(json!({ "messages": messages }))
    };
    Mock::given(method("POST"))
        .and(path(MESSAGES))
        .respond_with(create)
        .mount(&server)
        .await;
    Mock::given(method("GET"))
        .and(path(MESSAGES))
        .respond_with(list)
        .mount(&server)
        .await;

    let delivered =
        ResponseTemplate::new(200).set_body_json(json!({"sid": "SM1", "status": "delivered"}));
    let status = Mock::given(method("GET")).and(path_regex("Messages/SM"));
    status.respond_with(delivered).mount(&server).await;
    (server, bodies)
}
