// Package cli is the core that all kvctl commands share: global flags, contexts, the connection to the cluster, output,
// progress, subprocesses, and the exit status and advice for errors. It also has the commands that need no cluster: context,
// completion and version.
//
// A [Program] runs the commands of its [Group]s, each of which receives the [App] of the run. The table in othertools.go maps
// commands and flags of other tools, such as etcdctl, to their kvctl equivalents.
package cli
