"""Find silent corruption: the replicas of an unchanged program compare their states and their replays."""
