# Prints the Makefile's targets by section, with their descriptions wrapped at 80 columns. `only` may name some targets.
/^##@ / && !only { print "\n" $2 }

/^[a-z-]+:.*## / {
  split($0, part, /:.*## /)
  if (only && !index(" " only " ", " " part[1] " ")) next
  line = sprintf("  %-19s", part[1])
  count = split(part[2], words, " ")
  for (at = 1; at <= count; at++) {
    if (length(line) + length(words[at]) >= 80) {
      print line
      line = sprintf("%21s", "")
    }
    line = line " " words[at]
  }
  print line
}

END {
  print ""
  if (only) print "`make help-all` lists every target."
  print "In .venv, `python -m lab` and `python -m bench` list more programs."
}
