# Prints by_site.json from the tables of test_by_site.py. For each term: the sites' coefficients, their standard errors,
# then metafor's fixed effect and its error, the random effect and its error, tau², Q, and the random-effects weights.
library(metafor)
library(survival)

tables <- lapply(c("a", "b", "c", "d", "e"), function(site) read.csv(paste0(site, ".csv"), na.strings = ""))

numbers <- function(fits, term) {
  estimates <- sapply(fits, function(fit) coef(fit)[term])
  errors <- sapply(fits, function(fit) sqrt(diag(vcov(fit)))[term])
  known <- !is.na(estimates)
  fixed <- rma(estimates[known], sei = errors[known], method = "FE")
  random <- rma(estimates[known], sei = errors[known], method = "DL")
  c(estimates[known], errors[known], fixed$b, fixed$se, random$b, random$se, random$tau2, random$QE, weights(random) / 100)
}

models <- list(
  logistic = lapply(tables, function(rows) glm(died ~ drug + ill + age, binomial, rows, epsilon = 1e-14)),
  cox = lapply(tables, function(rows) coxph(Surv(days, died) ~ drug + ill + age, rows)),
  linear = lapply(tables, function(rows) lm(days ~ drug + ill + age, rows))
)
results <- list()
for (family in names(models)) {
  for (term in c("drug", "ill", "age")) results[[paste(family, term)]] <- numbers(models[[family]], term)
}
lines <- sprintf('  "%s": [%s]', names(results), sapply(results, function(values) toString(signif(values, 9))))
cat("{", paste(lines, collapse = ",\n"), "}", sep = "\n")
