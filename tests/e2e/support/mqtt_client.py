"""An MQTT client of a `Cluster`, built on Eclipse Paho."""

import threading
import time
from typing import NamedTuple

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from support import wait_for


class Connack(NamedTuple):
    """An accepted connection. `time` is that of the monotonic clock."""

    time: float
    session_present: bool


class MqttClient:
    """A client with a persistent session. While `failover_enabled` is true, it reconnects to the next broker.

    It records what it receives in `messages`, `connacks`, and `acks` (the reason codes for its own messages).
    """

    def __init__(self, broker, client_id, will=None, version=paho.MQTTv5, key=None):
        self.broker = broker
        self.failover_enabled = True
        self.messages = []
        self.connacks = []
        self.acks = []
        self._subscribed = threading.Event()
        if version == paho.MQTTv5:
            properties = Properties(PacketTypes.CONNECT)
            properties.SessionExpiryInterval = 3600
            client_options = {}
            connect_options = {"clean_start": False, "properties": properties}
        else:
            client_options = {"clean_session": False}
            connect_options = {}
        self._paho = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, protocol=version, **client_options)
        self._paho.on_message = lambda _client, _data, message: self.messages.append(message)
        self._paho.on_publish = lambda _client, _data, _id, code, _properties: self.acks.append(code)
        self._paho.on_subscribe = lambda *_: self._subscribed.set()
        self._paho.on_connect = self._on_connect
        self._paho.on_disconnect = self._paho.on_connect_fail = self._fail_over
        self._paho.reconnect_delay_set(0.05, 0.05)
        if will:
            self._paho.will_set(will, "gone", 1)
        if key:
            self._paho.username_pw_set(key.split(".")[0], key)
        self._paho.connect("127.0.0.1", broker.mqtt_port, **connect_options)
        self._paho.loop_start()
        wait_for(lambda: self.connacks, what="CONNACK")

    def _on_connect(self, _client, _data, flags, code, _properties):
        if code == 0:
            self.connacks.append(Connack(time.monotonic(), flags.session_present))

    def _fail_over(self, *_):
        if self.failover_enabled:
            cluster = self.broker.cluster
            self.broker = cluster[self.broker.id % len(cluster.brokers) + 1]
            # The public setter refuses a change while Paho reconnects.
            self._paho._port = self.broker.mqtt_port

    def subscribe(self, topic_filter, qos):
        self._subscribed.clear()
        self._paho.subscribe(topic_filter, qos)
        wait_for(self._subscribed.is_set, what="SUBACK")
        return self

    def publish(self, topic, number, qos, retain=False):
        self._paho.publish(topic, str(number), qos, retain)

    def numbers(self, topic=None):
        """Returns the payloads so far, of one topic or of all."""
        return [int(message.payload) for message in self.messages if topic in (None, message.topic)]

    def close(self):
        self._paho.disconnect()
        self._paho.loop_stop()
