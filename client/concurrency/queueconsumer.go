package concurrency

import (
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/proto/limits"
)

// MaxWorkerSize is the maximum size of a worker's name, which must be UTF-8.
const MaxWorkerSize = limits.MaxWorkerBytes

// Worker sets the name that List shows for the messages that this consumer has taken, or has failed. The default is HOST:PID.
func Worker(name string) QueueOption { return func(q *Queue) { q.worker = name } }

var defaultWorker = sync.OnceValue(func() string {
	host, _ := os.Hostname() // the PID is better than nothing
	return fmt.Sprintf("%s:%d", strings.ToValidUTF8(host[:min(len(host), MaxWorkerSize-16)], ""), os.Getpid())
})

// DeadLetters makes a Queue consume the dead letters of the named queue, with their names and reasons. A pop moves them to a companion
// queue, which Queue.Name returns, and to which all methods apply. There they start with no attempts, and keep their reasons if they
// fail again. The Queue rejects pushes.
func DeadLetters() QueueOption {
	return func(q *Queue) {
		if q.name == "" || q.consumesDead { // check reports the former
			return
		}
		q.consumesDead = true
		q.prefix = q.prefix.Companion()
		q.name = q.prefix.Name()
	}
}
