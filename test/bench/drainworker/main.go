// Command drainworker is a process of the benchmarks drain and tenants, for River or kvd. The scripts next to it are the same for other
// languages.
//
// Its arguments are the system, "fill" or "work", and the settings as JSON. fill stores the backlog, and exits. A job's payload begins
// with its number. work follows the commands on its standard input, and exits at the end of that:
//
//	input  output
//	       ready          it has loaded its code
//	start  17 18 20 ...   the numbers of the jobs that have run, in lines
//	stop   stopped        the servers have confirmed all of these jobs as done
//
// With the setting transaction, a handler stores a result under the number of its job, in one transaction with the ack. With queues, kvd's
// jobs are spread over the queues QUEUE{0}, QUEUE{1} and so on, and its workers serve that prefix.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"
)

const (
	numberDigits   = 8
	result         = "shipped"
	reportInterval = 10 * time.Millisecond
	// A fill writes batches of at most maxBatchJobs jobs and maxBatchBytes.
	maxBatchJobs  = 500
	maxBatchBytes = 4 << 20
)

// settings is drainSettings of the benchmark.
type settings struct {
	Endpoints   []string `json:"endpoints"`
	Queue       string   `json:"queue"`
	Queues      int      `json:"queues"`
	Jobs        int      `json:"jobs"`
	Bytes       int      `json:"bytes"`
	Named       bool     `json:"named"`
	Transaction bool     `json:"transaction"`
	Concurrency int      `json:"concurrency"`
	HandlerMs   int      `json:"handler_ms"`
}

func (s *settings) handle() { time.Sleep(time.Duration(s.HandlerMs) * time.Millisecond) }

// forEachBatch calls store with the payloads of all jobs, which do not compress.
func (s *settings) forEachBatch(store func(payloads []string) error) error {
	size := min(maxBatchJobs, maxBatchBytes/s.Bytes)
	random := make([]byte, s.Bytes)
	for first := 0; first < s.Jobs; first += size {
		var payloads []string
		for i := first; i < min(first+size, s.Jobs); i++ {
			_, _ = rand.Read(random) // it never fails
			payloads = append(payloads, fmt.Sprintf("%0*d%s", numberDigits, i, base64.StdEncoding.EncodeToString(random))[:s.Bytes])
		}
		if err := store(payloads); err != nil {
			return err
		}
	}
	return nil
}

// system is a client of a job queue.
type system interface {
	fill(ctx context.Context) error
	// work reports each job, and returns once ctx is done and the reported jobs are confirmed.
	work(ctx context.Context, report func(payload []byte)) error
}

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, args []string) error {
	if len(args) != 3 {
		return errors.New("usage: drainworker river|kvd fill|work SETTINGS")
	}
	var s settings
	if err := json.Unmarshal([]byte(args[2]), &s); err != nil {
		return fmt.Errorf("settings: %w", err)
	}

	var sys system
	var err error
	if args[0] == "river" {
		sys, err = connectRiver(ctx, &s)
	} else {
		sys, err = connectKvd(&s)
	}
	if err != nil {
		return err
	}
	if args[1] == "fill" {
		return sys.fill(ctx)
	}
	return work(ctx, sys)
}

func work(ctx context.Context, sys system) error {
	commands := bufio.NewScanner(os.Stdin)
	fmt.Println("ready")
	commands.Scan()

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var r reporter
	go r.printUntil(ctx)
	exit := make(chan struct{})
	go func() {
		defer close(exit)
		commands.Scan()
		stop()
		commands.Scan()
	}()

	if err := sys.work(ctx, r.add); err != nil {
		return err
	}
	r.print()
	fmt.Println("stopped")
	<-exit
	return nil
}

// reporter prints the numbers of jobs in batches, so that it adds no system call to a job.
type reporter struct {
	mu   sync.Mutex // guards line
	line []byte
}

func (r *reporter) add(payload []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.line = append(append(r.line, payload[:numberDigits]...), ' ')
}

func (r *reporter) print() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.line) > 0 {
		fmt.Printf("%s\n", r.line)
		r.line = r.line[:0]
	}
}

func (r *reporter) printUntil(ctx context.Context) {
	for ctx.Err() == nil {
		time.Sleep(reportInterval)
		r.print()
	}
}
