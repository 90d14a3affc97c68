"""The parts of an agent that find failures without a crash: hangs, stragglers, an unhealthy host."""
