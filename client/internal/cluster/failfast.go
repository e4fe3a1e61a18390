package cluster

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/proto/secure"
)

// recordFailedRefresh records whether the nodes are unreachable and whether all endpoints fail permanently. It wakes the
// operations waiting for the map, so that they recheck failFast. began is the start of the refresh, relative to c.started.
func (c *Cluster) recordFailedRefresh(began time.Duration) {
	if c.gotReply.Load() {
		c.unreachableSince.Store(0)
	} else {
		c.unreachableSince.CompareAndSwap(0, max(int64(began), 1))
	}
	if err := c.permanentEndpointsErr(); err != nil {
		c.permanentErr.Store(&err)
	} else {
		c.permanentErr.Store(nil)
	}
	c.refreshFailed.Notify()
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
	if err := c.permanentErr.Load(); err != nil && c.table.Load() == nil {
		return permanentError(*err)
	}

	since := time.Duration(c.unreachableSince.Load())
	timeout := c.cfg.ConnectTimeout
	if timeout == 0 || since == 0 {
		return nil
	}
	unreachableFor := time.Since(c.started) - since
	if time.Since(began) < timeout || unreachableFor < timeout {
		return nil
	}

	if err := c.mapErr.Load(); err != nil && isPermanent(*err) {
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
	err := c.mapErr.Load()
	if err == nil {
		return errNoMap
	}
	return withUnreachableNode(&ExplainedError{Kind: errNoMap, Message: (*err).Error()}, *err)
}
