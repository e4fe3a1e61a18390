package cluster

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
)

// reachability is what the refreshes have found out about the cluster. Only refreshLoop moves it between these states:
//
//	the last refresh               refreshFailing   unreachableSince   effect
//	succeeded, or there was none   false            0
//	got only errors as replies     true             0                  refreshes also query the endpoints
//	got no reply at all            true             set                the same, and Config.ConnectTimeout runs
//
// A successful refresh clears only mixedErr. permanentErr counts only until there is a map, and mapErr only explains a
// failure. A client that has only admin sockets never refreshes, and has both errors from the start.
type reachability struct {
	refreshFailing   atomic.Bool
	unreachableSince atomic.Int64  // start of the first refresh without a reply, in nanoseconds since Cluster.started
	gotReply         atomic.Bool   // a node has replied with an error since the last refresh began
	refreshFailed    notify.Signal // makes the operations that wait for the map recheck failFast

	mapErr       atomic.Pointer[error] // error from the last failed request for the map
	permanentErr atomic.Pointer[error] // the endpoints fail with a non-retryable error (see isPermanent)
	mixedErr     atomic.Pointer[error] // see recordMixedAddress
}

func (r *reachability) beginRefresh() { r.gotReply.Store(false) }

func (r *reachability) recordSuccess() {
	r.refreshFailing.Store(false)
	r.unreachableSince.Store(0)
	r.mixedErr.Store(nil)
}

// mixedAddressErr returns ErrMixedClusters while the client's only address leads to another cluster, and nil otherwise.
func (r *reachability) mixedAddressErr() error {
	if err := r.mixedErr.Load(); err != nil {
		return *err
	}
	return nil
}

// recordFailure records a failed refresh. began is its start, relative to Cluster.started. permanentErr is the result of
// permanentEndpointsErr.
func (r *reachability) recordFailure(began time.Duration, permanentErr error) {
	r.refreshFailing.Store(true)
	if r.gotReply.Load() {
		r.unreachableSince.Store(0)
	} else {
		r.unreachableSince.CompareAndSwap(0, max(int64(began), 1))
	}
	if permanentErr != nil {
		r.permanentErr.Store(&permanentErr)
	} else {
		r.permanentErr.Store(nil)
	}
	r.refreshFailed.Notify()
}

// permanentEndpointsErr returns an error if the endpoints belong to different clusters, or if all fail permanently.
func (c *Cluster) permanentEndpointsErr() (err error) {
	if err := c.mixedEndpointsErr(); err != nil {
		return err
	}
	for _, e := range c.endpoints {
		err = e.permanentErr()
		if err == nil {
			break
		}
	}
	return err
}

// isPermanent reports whether connecting will keep failing until an operator reconfigures the client or the server.
func isPermanent(err error) bool {
	return errors.Is(err, errNotClientPort) ||
		errors.Is(err, ErrOnlySocket) ||
		secure.IsPermanent(err) ||
		errors.As(err, new(*rejectedError))
}

// rejectedError means that a node rejected this client's request for the map.
type rejectedError struct{ error }

func (e *rejectedError) Unwrap() error { return e.error }

// connectError returns why the node's last connection failed, or nil if it has not.
func (n *Node) connectError() error {
	n.mu.Lock()
	l := n.currentLink
	n.mu.Unlock()
	if l == nil {
		return nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.connectErr == nil {
		return nil
	}
	return n.newUnreachableError(l.connectErr)
}

// failFast returns an error if waiting for nodes is pointless: the endpoints fail permanently, or no node has been
// reachable for Config.ConnectTimeout. An operation that began less than ConnectTimeout ago goes on waiting.
func (c *Cluster) failFast(began time.Time) error {
	if err := c.reachability.permanentErr.Load(); err != nil && c.table.Load() == nil {
		return permanentError(*err)
	}
	if err := c.reachability.mixedAddressErr(); err != nil {
		return err
	}

	since := time.Duration(c.reachability.unreachableSince.Load())
	timeout := c.cfg.ConnectTimeout
	if timeout == 0 || since == 0 {
		return nil
	}
	unreachableFor := time.Since(c.started) - since
	if time.Since(began) < timeout || unreachableFor < timeout {
		return nil
	}

	if err := c.reachability.mapErr.Load(); err != nil && isPermanent(*err) {
		return permanentError(*err)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, c.noMapError())
}

// permanentError returns the error for an operation that failed permanently. Its message contains only the cause.
func permanentError(err error) error {
	var rejected *rejectedError
	if errors.As(err, &rejected) {
		return rejected.error
	}
	var unreachable unreachableNodeError
	if errors.As(err, &unreachable) {
		err = unreachable.error
	}
	return &permanentUnavailableError{err}
}

// permanentUnavailableError is an ErrUnavailable with the text of its cause.
type permanentUnavailableError struct{ error }

func (e *permanentUnavailableError) Unwrap() []error { return []error{ErrUnavailable, e.error} }

// noMapError returns why there is no map, or why no node in the map responds.
func (c *Cluster) noMapError() error {
	err := c.reachability.mapErr.Load()
	if err == nil {
		return errNoMap
	}
	return withUnreachableNode(&ExplainedError{Kind: errNoMap, Message: (*err).Error()}, *err)
}
