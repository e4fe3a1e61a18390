package main

import (
	"encoding/xml"
	"strings"
	"testing"
)

// TestChart: the chart is well-formed, scales both systems alike, and shows etcd only in the panel of its own row.
func TestChart(t *testing.T) {
	var results scaleResults
	if _, err := results.chart(); err == nil {
		t.Error("got a chart without results, want an error")
	}

	for _, r := range scaleRows {
		results.add(r.name, scaleCluster{kvdName, 11}, scaleRound{OpsPerSecond: 4000})
		results.add(r.name, scaleCluster{kvdName, 3}, scaleRound{OpsPerSecond: 2000})
	}
	results.add("put-unary", scaleCluster{etcdName, 3}, scaleRound{OpsPerSecond: 1000})
	svg, err := results.chart()
	if err != nil {
		t.Fatal(err)
	}

	if err := xml.Unmarshal([]byte(svg), new(struct{})); err != nil {
		t.Error(err)
	}
	for text, want := range map[string]int{`points="82.0,111.0 242.0,36.0"`: 6, `points="82.0,148.5"`: 1, ">etcd<": 1, "%!": 0} {
		if got := strings.Count(svg, text); got != want {
			t.Errorf("got %s %d times, want %d", text, got, want)
		}
	}
}
