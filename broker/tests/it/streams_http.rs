//! Tests the routes that manage streams, and reads over HTTP while streams are created and deleted.

use std::ops::Range;

use serde_json::{Value, json};

use crate::rest::{RestClient, SseClient, TOPIC, start, text};
use crate::support::cluster::Cluster;
use crate::support::wait_until;

const JSON: &str = "Content-Type: application/json";

fn definition(name: &str, claim: &str, partitions: u32) -> Value {
    json!({"name": name, "topics": [claim], "partitions": partitions})
}

#[track_caller]
fn create(client: &RestClient, name: &str, claim: &str, partitions: u32) -> Value {
    client
        .with_header(JSON)
        .request("POST /streams", definition(name, claim, partitions), 201)
}

#[track_caller]
fn delete(client: &RestClient, name: &str) {
    assert_eq!(
        client.raw(&format!("DELETE /streams/{name}"), ""),
        (204, String::new())
    );
}

/// Returns one field of each object in a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .expect("a list")
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

/// Publishes numbers with one key, so that they must keep their order.
#[track_caller]
fn publish(client: &RestClient, topic: &str, numbers: Range<u32>) {
    client.post(
        &format!("{TOPIC}/{topic}"),
        numbers.map(|n| json!({"data": n})).collect(),
    );
}

#[track_caller]
fn expect_numbers(events: &mut SseClient, numbers: Range<u32>) {
    for number in numbers {
        assert_eq!(events.record()["data"], number.to_string());
    }
}

fn resume(client: &RestClient, id: &str, pattern: &str) -> SseClient {
    client
        .with_header(&format!("Last-Event-ID: {id}"))
        .subscribe(pattern)
}

fn partitions_of(id: &str) -> Vec<&str> {
    id.split(',')
        .map(|pair| pair.split_once(':').expect("a position").0)
        .collect()
}

#[test]
fn a_stream_is_created_changed_and_deleted() {
    let (_dir, _broker, plain) = start(&[]);
    let client = plain.with_header(JSON);
    let new = json!({"name": "logs", "topics": ["logs/#"], "settings": {"retention_ms": 60_000}});
    let created = client.request("POST /streams", new, 201);
    assert_eq!(
        created["settings"],
        json!({"cleanup": "delete", "retention_ms": 60_000})
    );

    let names = || column(&client.get("/streams")["streams"], "name");
    assert_eq!(
        names(),
        json!([
            "default",
            "audit",
            "state",
            "history",
            "containers",
            "series",
            "log-lines",
            "logs"
        ])
    );

    let patch = |patch: Value| client.request("PATCH /streams/logs", patch, 200);
    assert_eq!(
        patch(json!({"cleanup": "compact,delete"}))["settings"],
        json!({"cleanup": "compact,delete", "retention_ms": 60_000})
    );

    // Every setting that a response shows can be set.
    assert_eq!(
        patch(created["effective"].clone())["settings"],
        created["effective"]
    );

    let names_of_settings = created["effective"].as_object().expect("an object").keys();
    let nulls: Value = names_of_settings
        .map(|name| (name.clone(), Value::Null))
        .collect();
    let merge_patch = plain.with_header("Content-Type: application/merge-patch+json");
    let restored = merge_patch.request("PATCH /streams/logs", nulls, 200);
    assert_eq!(restored["settings"], json!({"cleanup": "delete"}));

    publish(&client, "logs/a", 0..5);
    let trimmed = client.request("DELETE /streams/logs/records?before=2", Value::Null, 200);
    assert_eq!(column(&trimmed["partitions"], "start"), json!([2]));
    expect_numbers(&mut client.subscribe("logs/a?from=start"), 2..5);
    let grown = client.request("PUT /streams/logs/partitions", json!({"count": 3}), 200);
    assert_eq!(column(&grown["partitions"], "id"), json!([8, 9, 10]));

    let emptied = client.request("DELETE /streams/logs/records", Value::Null, 200);
    assert_eq!(column(&emptied["partitions"], "start"), json!([5, 0, 0]));

    let scrape = || client.raw("GET /metrics", "").1;
    for line in [
        "\naklight_partition_end_offset{partition=\"0\"} 0\n",
        "\naklight_partition_start_offset{partition=\"8\"} 5\n",
        "\naklight_partition_size_bytes{partition=\"8\"} ",
        "\naklight_partition_info{partition=\"8\",stream=\"logs\"} 1\n",
    ] {
        assert!(scrape().contains(line), "{line}");
    }

    delete(&client, "logs");
    assert_eq!(
        names(),
        json!([
            "default",
            "audit",
            "state",
            "history",
            "containers",
            "series",
            "log-lines"
        ])
    );
    assert!(!scrape().contains("aklight_partition_end_offset{partition=\"8\"}"));
}

#[test]
fn a_refused_request_names_the_cause_and_changes_nothing() {
    let (_dir, _broker, plain) = start(&[]);
    let client = plain.with_header(JSON);
    create(&client, "logs", "logs/+/debug", 2);

    // The keys `a` and `d` select the first and the second partition. Only the first gets an offset 2.
    let records: Value = ["a", "a", "a", "d"]
        .iter()
        .map(|key| json!({"data": "", "key": key}))
        .collect();
    client.post(&format!("{TOPIC}/logs/web/debug"), records);

    let state = || {
        let streams = client.get("/streams")["streams"].clone();
        let partitions = &streams[7]["partitions"];
        let offsets = [column(partitions, "start"), column(partitions, "end")];
        (
            column(&streams, "name"),
            column(&streams, "settings"),
            offsets,
        )
    };
    let before = state();
    assert_eq!(before.2, [json!([0, 0]), json!([3, 1])]);

    let with = |field: &str, value: Value| {
        let mut new = definition("new", "new/#", 1);
        new[field] = value;
        new
    };
    let post = "POST /streams";
    let patch = "PATCH /streams/logs";
    for (request, body, status, cause) in [
        (post, with("name", json!("a/b")), 400, "name of a stream"),
        (post, with("topics", json!(["a#"])), 400, "a#"),
        (post, with("partitions", json!(0)), 400, "partitions"),
        (post, with("replicas", json!(2)), 400, "replicas"),
        (post, with("retention_ms", json!(1)), 400, "retention_ms"),
        (
            post,
            with("settings", json!({"retention": 1})),
            400,
            "'retention'",
        ),
        (
            post,
            with("settings", json!({"kafka_configs": {"a": "b"}})),
            400,
            "kafka_configs",
        ),
        (post, with("name", json!("logs")), 409, "exists"),
        (post, with("topics", json!(["logs/web/+"])), 409, "overlaps"),
        (
            "POST /streams?validate_only=1",
            definition("new", "new/#", 1),
            400,
            "validate_only",
        ),
        (
            patch,
            json!({"retention_ms": 1, "unknown": null}),
            400,
            "'unknown'",
        ),
        (
            patch,
            json!({"cleanup": "compact", "retention_ms": -1}),
            400,
            "retention_ms",
        ),
        (
            patch,
            json!({"cleanup": "compact", "retention_bytes": 1 << 30}),
            400,
            "compact,delete",
        ),
        (patch, json!({"segment_bytes": 1}), 400, "segment size"),
        (
            "PATCH /streams/default",
            json!({"retention_ms": 1}),
            409,
            "--retention",
        ),
        (
            "PUT /streams/logs/partitions",
            json!({"count": 1}),
            400,
            "only be raised",
        ),
        (
            "PUT /streams/state/partitions",
            json!({"count": 2}),
            409,
            "built in",
        ),
        (
            "DELETE /streams/logs/records?before=2",
            Value::Null,
            400,
            "no offset 2",
        ),
        (
            "DELETE /streams/logs/records?partition=0",
            Value::Null,
            400,
            "no partition 0",
        ),
        (
            "DELETE /streams/logs/records?offset=1",
            Value::Null,
            400,
            "offset",
        ),
        (
            "DELETE /streams/logs/records",
            json!({"before": 0}),
            400,
            "no body",
        ),
        (
            "DELETE /streams/default/records",
            Value::Null,
            409,
            "built in",
        ),
        (
            "DELETE /streams/logs?partition=6",
            Value::Null,
            400,
            "partition",
        ),
        ("DELETE /streams/audit", Value::Null, 409, "built in"),
        ("GET /streams/none", Value::Null, 404, "no stream"),
        ("PATCH /streams/none", json!({}), 404, "no stream"),
        (
            "PUT /streams/none/partitions",
            json!({"count": 2}),
            404,
            "no stream",
        ),
        (
            "DELETE /streams/none/records",
            Value::Null,
            404,
            "no stream",
        ),
        ("DELETE /streams/none", Value::Null, 404, "no stream"),
    ] {
        let problem = client.request(request, body, status);
        assert!(
            text(&problem["detail"]).contains(cause),
            "{request}: {problem}"
        );
    }
    plain.request(post, definition("new", "new/#", 1), 415);
    assert_eq!(state(), before);
}

#[test]
fn permissions_and_the_quota_apply_to_streams() {
    let (_dir, _broker, root) = start(&["--require-auth"]);
    let key = |id: &str, permission: &str| root.with_permissions(id, &[permission]);
    let owner = root.with_permissions("owner", &["read shop/#", "write shop/#"]);
    let other = key("other", "write shop/#");
    let admin = key("manager", "admin shop/#");
    let outsider = key("outsider", "write bank/#");
    let refuse = |client: &RestClient, request: &str, body: Value, status: u16| {
        text(&client.with_header(JSON).request(request, body, status)["detail"]).to_owned()
    };
    assert_eq!(
        create(&owner, "orders", "shop/orders/#", 2)["owner"],
        "owner"
    );

    refuse(
        &outsider,
        "POST /streams",
        definition("new", "shop/new", 1),
        403,
    );

    let cause = refuse(
        &owner,
        "POST /streams",
        definition("new", "shop/new", 255),
        409,
    );
    assert!(
        cause.contains("owner has used its quota of the 256 partitions"),
        "{cause}"
    );

    refuse(
        &owner,
        "PUT /streams/orders/partitions",
        json!({"count": 257}),
        409,
    );

    let cause = refuse(
        &other,
        "POST /streams",
        definition("new", "shop/orders/a", 1),
        403,
    );
    assert!(cause.contains("from the stream orders"), "{cause}");

    // Only an administrator may take over topics that have records.
    publish(&owner, "shop/old/a", 0..1);
    refuse(
        &owner,
        "POST /streams",
        definition("old", "shop/old/#", 1),
        403,
    );
    create(&admin, "old", "shop/old/#", 1);

    assert_eq!(
        column(&outsider.get("/streams")["streams"], "name"),
        json!(["default"])
    );

    for (request, body) in [
        ("PATCH /streams/orders", json!({"retention_ms": 1})),
        ("PUT /streams/orders/partitions", json!({"count": 3})),
        ("DELETE /streams/orders/records", Value::Null),
        ("DELETE /streams/orders", Value::Null),
    ] {
        refuse(&other, request, body.clone(), 403);
        refuse(&outsider, request, body, 404);
    }

    delete(&owner, "orders");
    assert_eq!(
        column(&root.get("/streams")["streams"], "name"),
        json!([
            "default",
            "audit",
            "state",
            "history",
            "containers",
            "series",
            "log-lines",
            "old"
        ])
    );
}

#[test]
fn a_created_topic_has_a_stream_that_is_deleted_with_it() {
    let (_dir, broker, client) = start(&["--partitions", "3"]);
    client.request("POST /messages/topics", json!({"name": "shop/orders"}), 201);
    let stream = client.get("/streams/shop.orders");
    assert_eq!(stream["topics"], json!(["shop/orders"]));
    assert_eq!(column(&stream["partitions"], "id"), json!([9, 10, 11]));

    publish(&client, "shop/orders", 0..1);
    client.request("DELETE /messages/topics/shop/orders", Value::Null, 200);
    client.request("GET /streams/shop.orders", Value::Null, 404);
    let lines = broker.connect().listing("TOPICS|shop/orders");
    assert!(
        !lines.iter().any(|line| line.starts_with("TOPIC|")),
        "{lines:?}"
    );
}

#[test]
fn a_topic_that_a_stream_names_beside_others_is_not_reported_as_deleted() {
    let (_dir, _broker, client) = start(&[]);
    let stream = json!({"name": "shop", "topics": ["orders", "refunds"]});
    client
        .with_header(JSON)
        .request("POST /streams", stream, 201);
    publish(&client, "orders", 0..1);

    let refusal = client.request("DELETE /messages/topics/orders", Value::Null, 409);
    assert!(
        refusal
            .to_string()
            .contains("the stream shop claims orders"),
        "{refusal}"
    );
    expect_numbers(&mut client.subscribe("orders?from=start"), 0..1);
}

#[test]
fn subscriptions_keep_their_order_across_new_streams_and_survive_deleted_ones() {
    let (_dir, _broker, client) = start(&[]);
    create(&client, "unrelated", "other/#", 1);
    publish(&client, "other/a", 0..1);
    let mut open = client.subscribe("logs/%23");
    let first_id = open.id.clone();

    // The records in the stream `default` take many reads, and the newer ones must wait for them.
    publish(&client, "logs/a", 0..2000);
    create(&client, "logs", "logs/#", 8);
    publish(&client, "logs/a", 2000..2010);
    let mut resumed = resume(&client, &first_id, "logs/%23");
    expect_numbers(&mut open, 0..2010);
    expect_numbers(&mut resumed, 0..2005);
    assert_eq!(
        partitions_of(&open.id).len(),
        3,
        "no empty or unrelated partition: {}",
        open.id
    );

    let middle_id = resumed.id;
    expect_numbers(&mut resume(&client, &middle_id, "logs/%23"), 2005..2010);

    delete(&client, "logs");
    publish(&client, "logs/a", 3000..3001);
    expect_numbers(&mut open, 3000..3001);
    expect_numbers(&mut resume(&client, &middle_id, "logs/%23"), 3000..3001);
    publish(&client, "logs/a", 3001..3002);
    expect_numbers(&mut open, 3001..3002);
    assert_eq!(partitions_of(&open.id), ["0", "1"]);
}

#[test]
fn a_busy_partition_does_not_starve_a_later_one() {
    let (_dir, _broker, client) = start(&[]);
    create(&client, "busy", "a/busy", 1);
    create(&client, "quiet", "a/quiet", 1);
    publish(&client, "a/busy", 0..5000);
    publish(&client, "a/quiet", 0..1);
    let mut events = client.subscribe("a/%23?from=start");
    assert!((0..2500).any(|_| events.record()["topic"] == "a/quiet"));
}

#[test]
fn an_event_id_names_no_partition_that_the_account_may_not_read() {
    let (_dir, _broker, root) = start(&["--require-auth"]);
    let shop = root.with_permissions("shop", &["read shop/#"]);
    create(&root, "earlier", "earlier/#", 1);
    publish(&root, "earlier/a", 0..2);
    root.request("DELETE /streams/earlier/records", Value::Null, 200);

    let mut events = shop.subscribe("%23");
    create(&root, "later", "later/#", 1);
    create(&root, "shop", "shop/#", 1);
    publish(&root, "later/a", 0..1);
    for number in 0..2 {
        publish(&root, "shop/a", number..number + 1);
        expect_numbers(&mut events, number..number + 1);
    }

    assert_eq!(partitions_of(&events.id), ["0", "1", "10"]);
    // The deleted records of `earlier` cause no gap event.
    publish(&root, "shop/a", 2..3);
    expect_numbers(&mut resume(&shop, &events.id, "%23"), 2..3);
    let problem = shop.with_header("Last-Event-ID: overflow").request(
        &format!("GET {TOPIC}/%23"),
        Value::Null,
        400,
    );
    assert!(
        text(&problem["detail"]).contains("narrower patterns"),
        "{problem}"
    );
}

#[test]
fn the_api_of_the_web_ui_reads_across_streams() {
    let (_dir, _broker, client) = start(&[]);
    let mut live = client.subscribe("logs/%23");
    publish(&client, "logs/a", 0..2);
    create(&client, "logs", "logs/#", 2);
    publish(&client, "logs/a", 2..4);

    let payloads: Vec<_> = (0..4).map(|_| live.record()["data"].clone()).collect();
    assert_eq!(payloads, ["0", "1", "2", "3"]);
    assert_eq!(
        column(
            &client.get("/api/last?match=logs/%23")["records"],
            "payload"
        ),
        json!([3])
    );

    let page = client.get("/api/records?match=logs/%23&limit=1");
    let older = client.get(&format!(
        "/api/records?match=logs/%23&cursor={}",
        text(&page["next"])
    ));
    assert_eq!(column(&older["records"], "payload"), json!([2, 1, 0]));
}

#[test]
fn every_broker_serves_a_stream_that_another_has_created() {
    let cluster = Cluster::start(3, &[]);
    let [first, second, third] = [1, 2, 3].map(|id| RestClient::for_broker(&cluster, id));
    wait_until("the built-in streams exist", || {
        first.raw("GET /streams/state", "").0 == 200
    });

    let mut events = third.subscribe("logs/%23");
    let first_id = events.id.clone();
    let new = definition("logs", "logs/#", 1);
    // Status 409 is accepted too, because the first attempt of a retried request may already have succeeded.
    let (status, response) = first
        .with_header(JSON)
        .request_with_retry("POST /streams", &new);
    assert!([201, 409].contains(&status), "{response}");

    let (status, stream) = second.request_with_retry("GET /streams/logs", &Value::Null);
    assert_eq!(status, 200, "{stream}");
    let (status, stored) =
        second.request_with_retry(&format!("POST {TOPIC}/logs/a"), &json!({"data": 0}));
    assert_eq!(status, 200, "{stored}");
    assert_eq!(
        stored["records"][0]["partition"],
        stream["partitions"][0]["id"]
    );
    expect_numbers(&mut events, 0..1);
    expect_numbers(&mut resume(&first, &first_id, "logs/%23"), 0..1);
}
