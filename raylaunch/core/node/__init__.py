"""The node agent, which starts, watches, stops and reports a node's workers, and its helper processes."""
