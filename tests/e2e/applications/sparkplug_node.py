"""A Sparkplug B edge node with two devices. The node and the devices take turns to report the numbers on stdin."""

import os
import sys

import pysparkplug as psp

DEVICES = ("pump", "valve")


def metrics(number):
    return [psp.Metric(timestamp=psp.get_current_timestamp(), name="number", datatype=psp.DataType.INT64, value=number)]


options = psp.ClientOptions(reconnection_delay_max=1)
client = psp.Client("node", username="application", password=os.environ["KEY"], client_options=options)
node = psp.EdgeNode("factory", "node", metrics(0), client)
for device in DEVICES:
    node.register(psp.Device(device, metrics(0)))
node.connect("127.0.0.1", port=int(os.environ["PORT"]))
for number in map(int, sys.stdin):
    if device := (None, *DEVICES)[number % 3]:
        node.update_device(device, metrics(number))
    else:
        node.update(metrics(number))
node.disconnect()
