package queues

import (
	"container/heap"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// clockCheckInterval limits a wait for a deadline, because the cluster's clock can jump.
const clockCheckInterval = time.Second

// alarm calls a function at a time on the cluster's clock.
type alarm struct {
	ring  func() // is called with Queues.mu held
	at    time.Time
	index int // in alarms.pending
}

// alarms has at most one alarm for each queue, and for each queue of a set. They share a timer, so an idle shard reads the clock once per
// clockCheckInterval, however many queues wait. Queues.mu guards it, and the callers of the methods in this file hold that.
type alarms struct {
	pending alarmHeap
	timer   *time.Timer
}

// setAlarm replaces the alarm that signals the queue's first waiter.
func (q *Queue) setAlarm(at time.Time) {
	if q.alarm != nil && q.alarm.at.Equal(at) {
		return
	}
	q.clearAlarm()
	q.alarm = &alarm{at: at, ring: func() {
		q.alarm = nil
		q.signalFirst()
	}}
	q.queues.addAlarm(q.alarm)
}

func (q *Queue) clearAlarm() {
	if q.alarm != nil {
		q.queues.removeAlarm(q.alarm)
		q.alarm = nil
	}
}

// addAlarm may ring the alarm before it returns.
func (qs *Queues) addAlarm(a *alarm) {
	heap.Push(&qs.alarms.pending, a)
	if a.index == 0 {
		qs.ringAlarms()
	}
}

// removeAlarm removes an alarm that has not rung.
func (qs *Queues) removeAlarm(a *alarm) { heap.Remove(&qs.alarms.pending, a.index) }

// ringAlarms rings the alarms whose time has come, and schedules the next check.
func (qs *Queues) ringAlarms() {
	a, now := &qs.alarms, revision.Time(qs.now())
	for len(a.pending) > 0 && !a.pending[0].at.After(now) {
		heap.Pop(&a.pending).(*alarm).ring()
	}

	if a.timer != nil {
		a.timer.Stop()
	}
	if len(a.pending) == 0 {
		return
	}
	wait := min(a.pending[0].at.Sub(now), clockCheckInterval)
	a.timer = time.AfterFunc(max(wait, time.Millisecond), func() { // the clock counts milliseconds
		qs.mu.Lock()
		defer qs.mu.Unlock()
		qs.ringAlarms()
	})
}

// alarmHeap implements heap.Interface, with the earliest alarm first.
type alarmHeap []*alarm

func (h *alarmHeap) Len() int           { return len(*h) }
func (h *alarmHeap) Less(i, j int) bool { return (*h)[i].at.Before((*h)[j].at) }

func (h *alarmHeap) Swap(i, j int) {
	s := *h
	s[i], s[j] = s[j], s[i]
	s[i].index = i
	s[j].index = j
}

func (h *alarmHeap) Push(x any) {
	a := x.(*alarm)
	a.index = len(*h)
	*h = append(*h, a)
}

func (h *alarmHeap) Pop() any {
	last := len(*h) - 1
	a := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return a
}
