"""A Sparkplug B host application. It prints the type, the sequence number and the value of each message as JSON."""

import json
import os

import pysparkplug as psp


def on_message(_client, message):
    payload = message.payload
    number = payload.metrics[0].value if hasattr(payload, "metrics") else None
    print(json.dumps([message.topic.message_type, getattr(payload, "seq", None), number]), flush=True)


def on_connect(client):
    online = psp.State(timestamp=psp.get_current_timestamp(), online=True)
    client.publish(psp.Message(topic=state, payload=online, qos=psp.QoS.AT_LEAST_ONCE, retain=True))


state = psp.Topic(message_type=psp.MessageType.STATE, sparkplug_host_id="host")
host = psp.Client("host", username="application", password=os.environ["KEY"])
for topic in (psp.Topic(group_id="factory", message_type=psp.MULTI_LEVEL_WILDCARD), state):
    host.subscribe(topic, psp.QoS.AT_LEAST_ONCE, on_message)
host.connect("127.0.0.1", port=int(os.environ["PORT"]), blocking=True, callback=on_connect)
