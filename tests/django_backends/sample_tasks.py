"""The tasks of ``task_app``. Importing this module needs Django's settings."""

import asyncio
import sys

from clusterconsensus.django.tasks.framework import package

task = package.task
calls = []
store = None
hook = None


def plain():
    calls.append("plain")


@task
def echo(*args, **kwargs):
    calls.append([*args, *kwargs.values()])
    return [args, kwargs]


@task(takes_context=True)
async def describe(context, text):
    await asyncio.sleep(0)
    return [text, context.attempt, context.task_result.id, context.task_result.status]


@task(takes_context=True)
def call_hook(context):
    return hook(context)


@task
def needs_argument(name):
    calls.append(name)


@task
async def exit_async():
    sys.exit("no more")


@task
async def wait_for_ever():
    calls.append("waiting")
    try:
        await asyncio.Event().wait()
    finally:
        calls.append("cancelled")
