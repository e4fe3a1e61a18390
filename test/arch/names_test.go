package arch

import (
	"go/ast"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

var (
	metricName = regexp.MustCompile(`^kvd_[a-z_]+[a-z]$`)
	httpPage   = regexp.MustCompile(`^(GET|POST) /`)
)

// metricsAndPages returns the names of all metrics, and the patterns of the nodes' HTTP pages for operators.
func metricsAndPages(files []file) map[string]string {
	names := map[string]string{}
	for _, f := range files {
		// Samples and the client read the nodes' metrics, and define none.
		if f.isTest || isUnder(f.dir, "test") || isUnder(f.dir, "client") || isUnder(f.dir, "server/samples") {
			continue
		}

		ast.Inspect(f.ast, func(n ast.Node) bool {
			if lit, ok := n.(*ast.BasicLit); ok {
				switch text := textOf(lit); {
				case metricName.MatchString(text):
					names[text] = "metric"
				case f.dir == "server" && httpPage.MatchString(text):
					names[text] = "page"
				}
			}
			return true
		})
	}
	return names
}

// describedAPI returns the calls, parameters and JSON fields in the description of the HTTP API.
func describedAPI(t *testing.T, file string) map[string]string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var api struct {
		Paths      map[string]map[string]any
		Components struct {
			Schemas    map[string]any
			Parameters map[string]struct{ Name string }
		}
	}
	if err := yaml.Unmarshal(text, &api); err != nil {
		t.Fatal(err)
	}

	names := map[string]string{}
	for route, methods := range api.Paths {
		for method, operation := range methods {
			call := strings.ToUpper(method) + " /v1" + route
			if method != "parameters" {
				names[call] = "call"
			}
			operation, _ := operation.(map[string]any)
			parameters, _ := operation["parameters"].([]any)
			for _, p := range parameters {
				p, _ := p.(map[string]any)
				name, ok := p["name"].(string)
				if ref, isRef := p["$ref"].(string); !ok && isRef {
					name = sharedParameterName(path.Base(ref), api.Components.Parameters[path.Base(ref)].Name)
				}
				names[call+" ?"+name] = "parameter"
			}
		}
	}

	for name, schema := range api.Components.Schemas {
		addFields(names, name, schema)
	}
	return names
}

// sharedParameterName returns the key of a parameter's definition, unless its name on the wire differs by more than the spelling.
func sharedParameterName(key, name string) string {
	if strings.EqualFold(key, strings.ReplaceAll(name, "_", "")) {
		return key
	}
	return name
}

// addFields adds the fields of a schema, and of the schemas within it.
func addFields(names map[string]string, prefix string, schema any) {
	switch schema := schema.(type) {
	case []any:
		for _, part := range schema {
			addFields(names, prefix, part)
		}
	case map[string]any:
		for key, part := range schema {
			if key != "properties" {
				addFields(names, prefix, part)
				continue
			}
			for name, field := range part.(map[string]any) {
				names[prefix+"."+name] = "field"
				addFields(names, prefix+"."+name, field)
			}
		}
	}
}
