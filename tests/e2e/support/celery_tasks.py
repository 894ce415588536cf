"""The Celery application of test_sqs.py. The test and the worker find the broker through CELERY_BROKER_URL."""

from pathlib import Path

from celery import Celery

app = Celery("celery_tasks")
app.conf.broker_transport_options = {"is_secure": False, "polling_interval": 0.1}
app.conf.task_acks_late = True


@app.task(name="square", bind=True)
def square(task, directory, number):
    if number == 3 and task.request.retries == 0:
        raise task.retry(countdown=0)
    Path(directory, f"square-{number * number}").touch()
