package zookeeper

import (
	"errors"
	"fmt"
)

// ErrTreeLoading means that the server cannot open sessions yet.
var ErrTreeLoading = errors.New("the ZooKeeper tree is still loading")

// Reasons to close connections, for the log.
var (
	errNoCluster     = errors.New("the node has not joined a cluster yet, or was removed from it")
	errNoCertificate = errors.New("authentication is enabled, so the node needs a certificate to serve ZooKeeper clients")
	errSyncing       = errors.New("the standby is incomplete until its mirror has finished a sync")
	errTreeTooLarge  = errors.New("the tree does not fit into the node's memory")
	errWatchEnded    = errors.New("the watch on the tree was canceled")
	errTreeDiverged  = errors.New("the in-memory tree has diverged from the stored one")
	errSessionMoved  = errors.New("the session has expired or moved to another connection")
	errSessionLimit  = fmt.Errorf("the tree has reached its limit of %d sessions", maxSessions)
	errZxidAhead     = errors.New("the client has seen a zxid that this cluster has not reached")
	errFrameTooLong  = errors.New("frame too long")
)
