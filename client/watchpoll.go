package client

import (
	"cmp"
	"context"
)

// PolledWatch is a watch without a goroutine of its own, for proxies that serve tens of thousands of watches. Other
// applications should use Watch. It is not safe for concurrent use.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
type PolledWatch struct{ watcher *watcher }

// PollWatch is like Watch, but calls ready whenever Poll has work to do, starting with one call before PollWatch returns.
// ready must not block or use the watch, and is not called when ctx is canceled. The Initial option is not supported. The
// caller must close the watch.
func (in Internal) PollWatch(ctx context.Context, ready func(), opts ...WatchOption) (*PolledWatch, error) {
	c := in.client
	o := applyWatchOptions(opts)
	o.onReady = ready
	if o.includeInitial || o.hasEnd {
		return nil, c.watchError(ctx, o, &explainedError{Kind: ErrInvalid, Message: "PollWatch does not support Initial or UntilRevision"})
	}
	if err := c.pinWatchStart(ctx, o); err != nil {
		return nil, c.watchError(ctx, o, err)
	}

	w, err := c.newWatcher(ctx, o, o.afterRevision())
	if err != nil {
		return nil, c.watchError(ctx, o, err)
	}
	if o.onStart != nil {
		o.onStart(w)
	}
	ready()
	return &PolledWatch{w}, nil
}

// Poll returns the next update, if there is one. It does not wait for events, but may wait for a new cluster map. Errors
// are as for Watch, and end the watch.
func (p *PolledWatch) Poll() (u Update, ok bool, err error) {
	w := p.watcher
	u, ok, err = w.poll()
	if err != nil {
		return Update{}, false, w.client.watchError(w.ctx, w.opts, err)
	}
	if !w.consumerWaits {
		w.wakeConsumer()
	}
	return u, ok, nil
}

// Close cancels the watch.
func (p *PolledWatch) Close() { p.watcher.close() }

// BufferQuota lets watches share a memory limit, in addition to the Buffer of each. The watch calls resize with the size in
// bytes of the events that wait for the consumer, and with 0 once the consumer has caught up or the watch has ended. If resize
// returns false, the watch pauses, and later reads the events from the history. To make progress, resize must eventually
// accept growth from 0 to any size. It must not block or use the watch.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
func BufferQuota(resize func(bytes int) bool) WatchOption {
	return watchOption(func(o *watchOptions) { o.resizeQuota = resize })
}

// resizeQuota reports the size of the backlog to the BufferQuota, and returns whether it fits. The caller holds mu.
func (w *watcher) resizeQuota(bytes int) bool {
	w.usesQuota = w.opts.resizeQuota != nil && bytes > 0
	return w.opts.resizeQuota == nil || w.opts.resizeQuota(bytes)
}

func (c *Client) watchError(ctx context.Context, o *watchOptions, err error) error {
	return &Error{Op: "watch", Key: cmp.Or(o.key, o.errorKey()), Err: c.clusterWideError(ctx, o.span(), err)}
}
