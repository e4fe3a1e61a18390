package lock

// pendingWakes holds the channels that Publish closes to wake goroutines.
//
// An entry changes leases and locks before its writes can be read. A goroutine that was woken immediately, as by a
// notify.Signal, would still read the old state. So each change calls add, and Publish calls wakeAll after the store's
// commit.
type pendingWakes []chan struct{}

// add schedules the goroutines waiting on *c, if any, to be woken by the next wakeAll.
func (p *pendingWakes) add(c *chan struct{}) {
	if *c != nil {
		*p = append(*p, *c)
		*c = nil
	}
}

func (p *pendingWakes) wakeAll() {
	for _, c := range *p {
		close(c)
	}
	clear(*p)
	*p = (*p)[:0]
}

// waitChannel returns a channel that is closed by the first wakeAll after the next add of c.
func waitChannel(c *chan struct{}) <-chan struct{} {
	if *c == nil {
		*c = make(chan struct{})
	}
	return *c
}
