//! A fake Twilio server.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use wiremock::matchers::{method, path, path_regex};
use wiremock::{Mock, MockServer, Request, Respond, ResponseTemplate};

/// The texts of all messages that the fake Twilio server accepted.
#[derive(Clone, Default)]
pub struct MessageBodies(Arc<Mutex<Vec<String>>>);

impl MessageBodies {
    pub fn all(&self) -> Vec<String> {
        self.0.lock().expect("a lock").clone()
    }

    pub fn count_containing(&self, text: &str) -> usize {
        self.0.lock().expect("a lock").iter().filter(|body| body.contains(text)).count()
    }
}

struct CreateResponder(MessageBodies, Duration, Duration);

impl Respond for CreateResponder {
    fn respond(&self, request: &Request) -> ResponseTemplate {
        let form = String::from_utf8_lossy(&request.body).into_owned();
        let url = reqwest::Url::parse(&format!("http://x/?{form}")).expect("a form");
        let body = url.query_pairs().find(|(key, _)| key == "Body").expect("a body").1.into_owned();
        let mut bodies = self.0.0.lock().expect("a lock");
        bodies.push(body);
        let sid = format!("SM{}", bodies.len());
        let delay = if bodies.len() == 1 { self.1 } else { self.2 };
        ResponseTemplate::new(201)
            .set_body_json(json!({"sid": sid, "status": "queued"}))
            .set_delay(delay)
    }
}

struct ListResponder(MessageBodies);

impl Respond for ListResponder {
    fn respond(&self, _: &Request) -> ResponseTemplate {
        let bodies = self.0.0.lock().expect("a lock").clone();
        let messages: Vec<_> = bodies
            .iter()
            .map(|body| json!({"sid": "SM1", "status": "sent", "body": body}))
            .collect();
        ResponseTemplate::new(200).set_body_json(json!({ "messages": messages }))
    }
}

pub async fn twilio(first_delay: Duration, other_delay: Duration) -> (MockServer, MessageBodies) {
    let (server, bodies) = (MockServer::start().await, MessageBodies::default());
    let messages = "/2010-04-01/Accounts/AC1/Messages.json";
    let create = CreateResponder(bodies.clone(), first_delay, other_delay);
    Mock::given(method("POST")).and(path(messages)).respond_with(create).mount(&server).await;
    Mock::given(method("GET"))
        .and(path(messages))
        .respond_with(ListResponder(bodies.clone()))
        .mount(&server)
        .await;
    let delivered =
        ResponseTemplate::new(200).set_body_json(json!({"sid": "SM1", "status": "delivered"}));
    Mock::given(method("GET"))
        .and(path_regex("Messages/SM"))
        .respond_with(delivered)
        .mount(&server)
        .await;
    (server, bodies)
}
