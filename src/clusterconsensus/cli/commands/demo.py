"""``clusterconsensus demo``: run the demo with the given options."""

import argparse

from clusterconsensus.cli import demo


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return demo.run(
        demo.Options(
            members=options.members,
            seconds=options.seconds,
            seed=options.seed,
            keep=options.keep,
            as_json=options.json,
            dashboard=options.dashboard,
            unsafe_acknowledge_early=options.unsafe_acknowledge_early,
            is_nondeterministic=options.nondeterministic,
        )
    )
