"""The packets of MQTT 5.0, with the properties that paho's table of the standard allows in each."""

from functools import partial

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from support.hostile.values import OWN, Field, Request, exchange, integer, varint

SIZES = {"Byte": 1, "Two Byte Integer": 2, "Four Byte Integer": 4}
PINGREQ = b"\xc0\0"
PINGRESP = b"\xd0\0"
# The flags of CONNECT: a user name, a password and a will.
CONNECT_FLAGS = b"\xc4"
# The low bits of the first byte. A PUBLISH is retained, and has QoS 1.
FLAGS = {PacketTypes.PUBLISH: 3, PacketTypes.PUBREL: 2, PacketTypes.SUBSCRIBE: 2, PacketTypes.UNSUBSCRIBE: 2}


def encode(value, kind="text", identifier=0):
    if isinstance(value, list):
        return b"".join(encode(item, kind, identifier) for item in value)
    if isinstance(value, dict):
        content = b"".join(encode(part, field.kind, field.number) for field, part in value.items())
        return varint(len(content)) + content if kind == "properties" else content

    prefix = bytes([identifier]) if identifier else b""
    if isinstance(value, int):
        return prefix + (integer(value, SIZES[kind]) if kind in SIZES else varint(value))
    text = value.encode()
    return text if kind == "payload" else prefix + (integer(len(text), 2) + text) * (2 if "Pair" in kind else 1)


def property_examples(packet):
    """Yields no properties, and then each one that a type of packet may have."""
    yield {}
    table = Properties(packet)
    for name, identifier in table.names.items():
        index, packets = table.properties[identifier]
        kind = table.types[index]
        if packet in packets:
            yield {Field(name, kind, identifier): [1 if "Byte" in kind else OWN]}


def example(packet, properties):
    """Returns the fields of a packet in their order. For CONNECT: those between the flags and the user name."""
    properties = {Field("properties", "properties"): properties}
    packet_id = {Field("packet id", "Two Byte Integer"): 1}
    topic = {Field("topic", "text"): OWN}
    reason = {Field("reason", "Byte"): 0}
    match packet:
        case PacketTypes.CONNECT | PacketTypes.WILLMESSAGE:
            absent = {Field("other properties", "Byte"): 0}
            own, will = (properties, absent) if packet == PacketTypes.CONNECT else (absent, properties)
            client = {Field("keep alive", "Two Byte Integer"): 60} | own | {Field("client id", "text"): OWN}
            return client | will | topic | {Field("will", "text"): OWN}
        case PacketTypes.PUBLISH:
            return topic | packet_id | properties | {Field("payload", "payload"): OWN}
        case PacketTypes.SUBSCRIBE:
            return packet_id | properties | {Field("filters", "list"): [topic | {Field("options", "Byte"): 1}]}
        case PacketTypes.UNSUBSCRIBE:
            return packet_id | properties | {Field("filters", "list"): [topic]}
        case PacketTypes.DISCONNECT | PacketTypes.AUTH:
            return reason | properties
    return packet_id | reason | properties


def frame(packet, content):
    return bytes([packet << 4 | FLAGS.get(packet, 0)]) + varint(len(content)) + content


def send(packet, broker, key, fields):
    is_connect = packet in (PacketTypes.CONNECT, PacketTypes.WILLMESSAGE)
    client = fields if is_connect else example(PacketTypes.CONNECT, {})
    connect = frame(PacketTypes.CONNECT, encode("MQTT") + b"\5" + CONNECT_FLAGS + encode([client, *key.split(".")]))
    request = b"" if is_connect else frame(packet, encode(fields))
    return exchange(broker.mqtt_port, (connect, bool), (request + PINGREQ, lambda received: PINGRESP in received))


def requests(_broker):
    for packet in [*PacketTypes.indexes, PacketTypes.WILLMESSAGE]:
        for properties in property_examples(packet):
            yield Request(f"packet {packet}", example(packet, properties), partial(send, packet))
