// Package stack avoids repeated stack growth in short-lived goroutines.
package stack

// frameBytes makes the runtime choose a 16 KiB stack, the largest size that it caches per processor.
const frameBytes = 10 << 10

// Grow enlarges the stack of a new goroutine in one step, while there are few frames to copy. Otherwise the stack doubles
// several times deep inside a request, which takes 7% of a node's CPU time under interactive transactions.
func Grow() { reserveFrame(false /* use */) }

// reserveFrame needs frameBytes of stack, but touches them only if use is set. Zeroing them would evict much of the processor's cache.
//
//go:noinline
func reserveFrame(use bool) {
	if use {
		var frame [frameBytes]byte
		keep(&frame)
	}
}

// keep prevents the compiler from removing the frame.
//
//go:noinline
func keep(*[frameBytes]byte) {}
