"""A process with connections to neighbours, to be killed: arguments are its name and the members as JSON."""

import json
import sys
import threading

from lmres.rendezvous.agent.peer_monitor import PeerMonitor
from lmres.rendezvous.protocol.records import Member
from tests.support.samples import member_of

RUN = "contract"


def main() -> None:
    name, others = sys.argv[1], json.loads(sys.argv[2])
    mine = PeerMonitor(run=RUN, address="127.0.0.1", wake=lambda: None)
    me = member(name, mine.port)
    members: tuple[Member, ...] = (me, *(member(n, port) for n, port in others.items()))
    mine.start()
    mine.set_members(me, members)
    print(mine.port, flush=True)
    threading.Event().wait(60)


def member(name: str, port: int, *, incarnation: str = "", address: str = "127.0.0.1") -> Member:
    return member_of(name, incarnation=incarnation or f"{name}.1", address=address, pulse_port=port)


if __name__ == "__main__":
    main()
