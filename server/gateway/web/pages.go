package web

import (
	"embed"
	"io/fs"
	"net/http"
)

//go:embed ui
var dashboardFiles embed.FS

// contentSecurityPolicy lets the dashboard load files from this port only. It also prevents scripts in user data from
// running.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; " +
	"frame-ancestors 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'"

// dashboardHandler serves the dashboard's static files. They contain no cluster data, so they require no credentials and
// are served even before the node is ready.
func dashboardHandler() http.Handler {
	ui, err := fs.Sub(dashboardFiles, "ui")
	if err != nil {
		panic(err) // the directory is embedded
	}

	server := http.StripPrefix("/ui/", http.FileServerFS(ui))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-cache") // the files change on upgrade
		server.ServeHTTP(w, r)
	})
}

//go:embed openapi.yaml
var openAPI []byte

func serveOpenAPI(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		writeError(w, r, newMethodError("openapi.yaml", "GET, HEAD"))
		return
	}
	w.Header().Set("Content-Type", "application/yaml")
	_, _ = w.Write(openAPI) // the client may have disconnected
}
